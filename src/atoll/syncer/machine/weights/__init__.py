"""The weight of each contribution in a merge, and the exclusion of faulty learners."""
