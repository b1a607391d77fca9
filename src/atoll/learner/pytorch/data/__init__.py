"""Divides the data of a PyTorch loader among learners and ranks."""
