"""The code that tests and benchmarks share. tests/README.md lists its parts."""
