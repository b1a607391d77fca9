"""Writes and reads evals.jsonl, which holds the held-out losses of a run.

An evaluator beside the run appends whole lines and never changes them. Readers ignore an incomplete last line.
"""

import bisect
import contextlib
import os
from pathlib import Path

import msgspec

from atoll.common.files.atomic_files import write_all
from atoll.common.files.bucket import BucketPath, Location, is_present
from atoll.common.files.json_files import decode_json
from atoll.protocol.config import NO_LENGTH, Length
from atoll.protocol.eval_faults import EvalFault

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
    """The run's progress at that model, from 0 to 1."""
    length: Length = NO_LENGTH
    """The run's length at that time."""

    def __str__(self) -> str:
        length = str(self.length) or "the run"
        return f"{self.loss:g} for the model at {self.progress:.0%} of {length} (slot {self.slot})"


class FaultLine(msgspec.Struct, frozen=True):
    """An evaluation without a result."""

    fault: EvalFault


class ResetLine(msgspec.Struct, frozen=True):
    """A marker after which readers ignore all earlier lines."""

    reset_at_s: float


def append_eval(run_dir: Location, outcome: EvalLine | EvalFault | ResetLine) -> None:
    """Append one line. On OSError, nothing of it remains in the file."""
    line = FaultLine(outcome) if isinstance(outcome, EvalFault) else outcome
    path = run_dir / NAME
    data = msgspec.json.encode(line) + b"\n"
    if isinstance(path, BucketPath):
        size_bytes = path.stat().st_size if is_present(path) else 0
        path.write_segment(size_bytes, data)
    else:
        _append_to_file(path, data)


def _append_to_file(path: Path, data: bytes) -> None:
    with path.open("a+b", buffering=0) as file:
        stop_bytes = file.seek(0, os.SEEK_END)
        if stop_bytes and os.pread(file.fileno(), 1, stop_bytes - 1) != b"\n":  # a crash has cut off the last line
            data = b"\n" + data
        try:
            write_all(file.fileno(), data)
        except OSError:
            with contextlib.suppress(OSError):
                file.truncate(stop_bytes)
            raise


class EvalLog:
    """Reads the file incrementally, because in a bucket each line costs a request."""

    def __init__(self, run_dir: Location) -> None:
        self._path = run_dir / NAME
        self._offset_bytes = 0
        self._lines: list[EvalLine] = []
        self.fault: EvalFault | None = None
        """The newest fault as of the last `read`, unless a result has followed it."""

    def read(self) -> list[EvalLine]:
        """Return the results in the order of their slots. Damaged lines are skipped: no run may depend on this file."""
        if is_present(self._path) and self._path.stat().st_size > self._offset_bytes:
            with self._path.open("rb") as file:
                file.seek(self._offset_bytes)
                while line := file.readline(LINE_BYTES_MAX):
                    is_incomplete = not line.endswith(b"\n") and len(line) < LINE_BYTES_MAX
                    if is_incomplete:
                        break
                    self._offset_bytes += len(line)
                    self._feed(line)
        return list(self._lines)

    def _feed(self, data: bytes) -> None:
        match _decode_line(data):
            case EvalLine() as line:
                bisect.insort(self._lines, line, key=lambda result: result.slot)
                self.fault = None
            case FaultLine(fault):
                self.fault = fault
            case ResetLine():
                self._lines.clear()
                self.fault = None


def _decode_line(data: bytes) -> object:
    """Decode a line by trying each type, since lines carry no tag. Returns None for a damaged line."""
    for kind in (EvalLine, FaultLine, ResetLine):
        with contextlib.suppress(msgspec.DecodeError):
            return decode_json(data, kind)
    return None


def read_evals(run_dir: Location) -> list[EvalLine]:
    """Read the file once."""
    return EvalLog(run_dir).read()
