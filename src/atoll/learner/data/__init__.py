"""Shares the rows of a data set among learners."""
