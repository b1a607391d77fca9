"""Learners on other devices and frameworks than PyTorch on a CPU."""
