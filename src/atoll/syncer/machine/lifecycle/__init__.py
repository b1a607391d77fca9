"""The course of a run: its first version, its checkpoints, and its pause or end."""
