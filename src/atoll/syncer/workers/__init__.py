"""The worker processes that host the shards of a large model, and their supervisor."""
