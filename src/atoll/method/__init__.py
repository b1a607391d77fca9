"""The training method, as pure functions. docs/guide/how-it-works.md has it on one page; start with rules.py."""
