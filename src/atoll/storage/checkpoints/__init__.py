"""Checkpoints: their files, the models that are read from them, and rollbacks."""
