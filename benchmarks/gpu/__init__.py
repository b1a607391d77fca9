"""`make gpu`: does Atoll work on a real GPU, what does it cost, and what does it lose?"""
