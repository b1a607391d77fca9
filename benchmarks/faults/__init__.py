"""Runs under crashes, hangs and attacks."""
