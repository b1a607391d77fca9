"""The committed version of each fragment, and the shards that hold its values."""
