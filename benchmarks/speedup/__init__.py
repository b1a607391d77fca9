"""Speedup from extra machines at equal held-out loss."""
