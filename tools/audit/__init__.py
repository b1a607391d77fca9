"""Recomputes a finished run from its files, with plain PyTorch and no code of Atoll.

    python -m tools.audit RUN

The audit starts from version 0, the kept contributions, the tape and the step logs. It repeats every merge, recovery
and rollback up to the hash of the final model, and recounts every quorum, token count and figure of summary.json.
The formulas are those of docs/internals/numerics.md, and docstrings name its sections. Start reading at command.py.

Exit status: 0 if all is equal, 1 if something differs, and 2 if the run cannot be audited.
"""
