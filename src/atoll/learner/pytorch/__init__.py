"""The PyTorch backend: `atoll.join` and `atoll.Learner`."""
