"""Restores the model after the loss of a syncer or a shard."""
