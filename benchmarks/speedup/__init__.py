"""Trials of model quality: small models train with the real state machines, in virtual time."""
