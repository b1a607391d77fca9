"""The training scripts that the trial starts."""
