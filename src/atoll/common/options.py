"""Dataclass fields that are options of a command. `cli/arguments.py` builds the command from them.

This module imports no command-line library, so that pure code such as `protocol/config.py` can declare options too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import MISSING, field
from typing import Any


def option(text: str, default: Any = None) -> Any:
    """Declare an option with this help text."""
    return field(default=default, metadata={"help": text})


def required(text: str) -> Any:
    """Declare an option that users must give."""
    return option(text, MISSING)


def advanced(text: str, default: Any = None, *, choices: Sequence[str] = ()) -> Any:
    """Declare an option that only `--help-all` shows."""
    return field(default=default, metadata={"help": text, "advanced": True, "choices": choices})


def argument(text: str, default: Any = MISSING) -> Any:
    """Declare a positional argument."""
    return field(default=default, metadata={"help": text, "positional": True})
