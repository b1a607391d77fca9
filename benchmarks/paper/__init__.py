"""Simulations that reproduce the results of the DiLoCo papers."""
