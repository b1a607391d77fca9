"""`atoll run --when-idle`: trains only while the owner does not need the machine."""
