"""Independent PyTorch implementations of Atoll's arithmetic, for tests and simulated training."""
