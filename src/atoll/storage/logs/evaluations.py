"""evals.jsonl: held-out losses during the run.

An evaluator beside the run appends whole lines and never changes them. Readers ignore an incomplete last line.
"""

from __future__ import annotations

import contextlib
import os

import msgspec

from atoll.common.atomic_files import write_all
from atoll.common.bucket import BucketPath, Location

NAME = "evals.jsonl"
LINE_BYTES_MAX = 64 * 1024


class EvalLine(msgspec.Struct, frozen=True, kw_only=True):
    """One evaluation. New fields must have defaults."""

    slot: int
    """Newest slot that is part of the model; the tape has the time at which it was published."""
    loss: float
    """The number that the evaluation printed."""
    cpu_s: float
    """User and system CPU seconds of this evaluation."""
    hash: str = ""
    """Hash of the whole model."""
    progress: float = 0.0
    """Progress of the run at that model, from 0 to 1."""

    def __str__(self) -> str:
        return f"{self.loss:g} at {self.progress:.0%} of the run (slot {self.slot})"


def append_eval(run_dir: Location, line: EvalLine) -> None:
    """Append one line. On OSError, nothing of it remains in the file."""
    path, data = run_dir / NAME, msgspec.json.encode(line) + b"\n"
    if isinstance(path, BucketPath):
        path.write_segment(path.stat().st_size if path.exists() else 0, data)
        return
    with path.open("ab", buffering=0) as file:
        stop_bytes = file.seek(0, os.SEEK_END)
        try:
            write_all(file.fileno(), data)
        except OSError:
            with contextlib.suppress(OSError):
                file.truncate(stop_bytes)
            raise


def read_evals(run_dir: Location) -> list[EvalLine]:
    """Return all whole lines, without those that are damaged: no run may depend on its evaluations."""
    path = run_dir / NAME
    if not path.exists():
        return []
    lines = []
    with path.open("rb") as file:
        while (line := file.readline(LINE_BYTES_MAX)).endswith(b"\n"):
            with contextlib.suppress(msgspec.DecodeError):
                lines.append(msgspec.json.decode(line, type=EvalLine))
    return lines
