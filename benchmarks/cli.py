"""Command-line handling for benchmarks whose options are a dataclass. `atoll.common.options` adds help texts."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import TypeVar

from atoll.cli.arguments import parse
from atoll.cli.main import run_command

Options = TypeVar("Options")


def run_module(module: str, kind: type[Options], command: Callable[[Options], int], argv: Sequence[str] | None) -> int:
    """Run `python -m MODULE` and return its exit status. Errors are printed in one line, as `atoll` prints them."""
    words = sys.argv[1:] if argv is None else argv
    return run_command(lambda words: command(parse(kind, module, words, program="python -m")), words)
