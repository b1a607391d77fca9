"""Slots: when they open and close, their merges, and the pace and progress that result."""
