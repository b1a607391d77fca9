"""The run's store: tape, checkpoints, models."""
