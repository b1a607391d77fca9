"""Copies that run beside training on a GPU."""
