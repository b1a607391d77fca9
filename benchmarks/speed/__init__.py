"""Time, memory and bandwidth that Atoll costs."""
