"""Clients for a machine that has a run's ticket, but no access to its store."""
