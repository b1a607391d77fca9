"""Comparison with torchft and DistributedDataParallel."""
