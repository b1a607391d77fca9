"""A whole pretraining campaign with real processes, beside plain torchtitan. README.md has the results."""
