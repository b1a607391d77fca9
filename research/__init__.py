"""Experiments behind docs/reference/quality.md and docs/internals/paper.md: `python -m research goodput`."""
