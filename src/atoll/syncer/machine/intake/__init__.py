"""Accepts or refuses new learners and their contributions."""
