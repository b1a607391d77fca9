"""The layout of a run's store, and the small files that control access to it."""
