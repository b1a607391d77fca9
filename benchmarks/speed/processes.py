"""Reads and ends the processes of a real run."""

import contextlib
from pathlib import Path

import psutil

from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import Record, SlotLine


def family(root: psutil.Process) -> list[psutil.Process]:
    try:
        return [root, *root.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def cpu_s(root: psutil.Process) -> float:
    """Return the CPU time of a process and its living descendants."""
    return sum(sum(process.cpu_times()[:2]) for process in family(root))


def kill(root: psutil.Popen) -> None:
    for process in family(root):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    root.wait()


def records_of(run: Path) -> list[Record | None]:
    """Return the lines of a run's tape; none before the run has begun."""
    if not (run / "tape").is_dir():
        return []
    return [entry.record for entry in read_tape(run / "tape")]


def merges_of(run: Path) -> list[SlotLine]:
    return [line for line in records_of(run) if isinstance(line, SlotLine) and line.merged]
