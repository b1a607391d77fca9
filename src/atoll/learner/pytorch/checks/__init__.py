"""Finds mistakes in training scripts."""
