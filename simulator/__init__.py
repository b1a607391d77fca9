"""A run in virtual time: the real state machines on simulated links."""
