"""`make bench`: what Atoll costs through each interface, beside its peer or its limit."""
