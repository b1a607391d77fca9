"""Tools for Atoll's developers. The Makefile runs them."""
