"""Renders a run for the terminal, the browser and Prometheus."""
