"""Real TCP over long-distance links, and the proxies in between, for slow tests and benchmarks."""
