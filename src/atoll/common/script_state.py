"""What a script and `atoll run` share: the script's state and warnings, and whether its machine is borrowed."""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path

STATE_FILE = "ATOLL_STATE_FILE"
"""Environment variable with the path of the file."""
JOINED, TRAINED, OVER = "joined", "trained", "over"
"""States of a script: it has called `atoll.join`, it has made a step, or its run is over."""
ATTACH = "ATOLL_ATTACH"
"""Environment variable with the stage in which a Trainer joins, counted from 1. `atoll.join` removes it."""
PRIVATE_DATA, DATA_WEIGHT, GPU_BUFFER_LIMIT = "ATOLL_PRIVATE_DATA", "ATOLL_DATA_WEIGHT", "ATOLL_GPU_BUFFER_LIMIT"
"""Environment variables with the options of these names."""
OWN_GPUS = "ATOLL_OWN_GPUS"
"""Environment variable with this learner's share of the GPUs, such as "CUDA_VISIBLE_DEVICES=2,3"."""
LENDER = "ATOLL_LENDER"
"""Environment variable with the PID of `atoll run --when-idle`."""


def lender_pid() -> int:
    """Return the PID of the `atoll run --when-idle` that started this script; 0 if none did, or it is hidden."""
    text = os.environ.get(LENDER, "")
    return int(text) if text.isdecimal() and os.path.exists(f"/proc/{text}") else 0


def own_folder(folder: str | os.PathLike[str], name: str) -> str:
    """Return `folder/name`, or `folder` unchanged if it or its parent is already called `name`."""
    return os.fspath(folder) if name in Path(folder).parts[-2:] else os.path.join(folder, name)


def report_state(state: str) -> None:
    """Write the state of this script, if a launcher wants it."""
    path = os.environ.get(STATE_FILE)
    if path:
        with contextlib.suppress(OSError):
            Path(path).write_text(state)


def warnings_file(state_file: Path) -> Path:
    """Return the file with a script's warnings and progress, one per line."""
    return state_file.with_suffix(".warnings")


def advice_file(state_file: Path) -> Path:
    """Return the file in which integrations/hook says how a script that trains could join."""
    return state_file.with_suffix(".advice")


def merged_file(state_file: Path) -> Path:
    """Return the file that exists once work of the script's current start has been merged."""
    return state_file.with_suffix(".merged")


def report_activity(*, merged: bool) -> None:
    """Show the launcher that this script does not hang, and whether any of its work is merged."""
    if path := os.environ.get(STATE_FILE):
        with contextlib.suppress(OSError):
            os.utime(path)
            if merged:
                merged_file(Path(path)).touch()


def stages_file(state_file: Path) -> Path:
    """Return the file whose size is the number of trainings that a command has completed without joining."""
    return state_file.with_suffix(".stages")


def report_line(text: str) -> None:
    """Pass a line on to the launcher's console, if there is a launcher."""
    if path := os.environ.get(STATE_FILE):
        with contextlib.suppress(OSError), warnings_file(Path(path)).open("a", errors="replace") as file:
            print(*text.split(), file=file)


def report_warning(record: logging.LogRecord) -> bool:
    """Pass a warning on to the launcher. As a log filter, this leaves the user's handlers alone."""
    if record.levelno >= logging.WARNING:
        report_line(record.getMessage())
    return True


def read_state(path: Path) -> str:
    """Return the state that a script has written; empty if it has not called `atoll.join`."""
    try:
        return path.read_text()
    except OSError:
        return ""
