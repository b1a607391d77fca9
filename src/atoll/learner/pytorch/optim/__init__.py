"""The script's optimizers and schedulers: what Atoll reads from them, and what it changes."""
