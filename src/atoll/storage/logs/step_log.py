"""Writes a learner's step log, which has one row per training step.

On a full disk, rows wait in memory, in order, and are written once there is space; a run never fails because of its
step log. Rows beyond ROWS_MAX, and rows still unwritten CLOSE_WAIT_S after the end, are lost and counted.
"""

import contextlib
import itertools
import json
import logging
import os
import time
from collections import deque
from pathlib import Path

from atoll.common.files.atomic_files import write_all
from atoll.common.files.store_errors import is_temporary
from atoll.errors import ConfigError, RunError, check_local

ROWS_MAX = 200_000
"""Most rows that wait for disk space: about 25 MB."""
CLOSE_WAIT_S = 5.0

_logger = logging.getLogger("atoll")


class StepLog:
    """Writes one log, a line per step, from which an audit can recount the run independently.

    An existing file of this name belongs to an earlier run and is renamed to `<path>.1` and so on. Raises RunError if
    the file cannot be created; later errors are only logged.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._waiting: deque[bytes] = deque()
        self._fd = -1
        self._written_bytes = 0
        self._has_warned = False
        self.lost = 0
        """Number of rows that will never be written."""
        try:
            self._open()
        except OSError as error:
            if not is_temporary(error):
                why = error.strerror or error
                raise RunError(f"step log {path} cannot be written: {why}; choose another") from error
            self._warn(error)

    def write(self, step: int, tokens: int, loss: float) -> None:
        """Add a row. Call it before reporting the step, so that every reported step has a row even after a crash."""
        row = {"step": step, "tokens": tokens, "loss": loss, "t_ns": time.monotonic_ns()}
        if len(self._waiting) < ROWS_MAX:
            self._waiting.append(json.dumps(row).encode() + b"\n")
        else:
            self.lost += 1
        self._write_waiting()

    def close(self, *, wait_s: float | None = None) -> None:
        """Write waiting rows for up to `wait_s` (default CLOSE_WAIT_S), then close. Does nothing when closed."""
        if wait_s is None:
            wait_s = CLOSE_WAIT_S
        deadline = time.monotonic() + wait_s
        while not self._write_waiting() and time.monotonic() < deadline:
            time.sleep(0.1)
        self.lost += len(self._waiting)
        self._waiting.clear()
        if self._fd >= 0:
            with contextlib.suppress(OSError):
                os.close(self._fd)
            self._fd = -1
        if self.lost:
            _logger.warning("%d rows of step log %s are lost: the disk was full or failed", self.lost, self._path)
            self.lost = 0

    def _open(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        try:
            self._fd = os.open(self._path, flags, 0o644)
        except FileExistsError:
            new_path = _rename_old_log(self._path)
            self._fd = os.open(self._path, flags, 0o644)
            _logger.warning("step log %s of another run exists; it was renamed to %s", self._path, new_path.name)

    def _write_waiting(self) -> bool:
        """Write waiting rows, each completely or not at all; return whether all are written."""
        try:
            while self._waiting:
                if self._fd < 0:
                    self._open()
                os.lseek(self._fd, self._written_bytes, os.SEEK_SET)
                row = self._waiting[0]
                write_all(self._fd, row)
                self._waiting.popleft()
                self._written_bytes += len(row)
        except OSError as error:
            with contextlib.suppress(OSError):
                os.ftruncate(self._fd, self._written_bytes)
            self._warn(error)
            return False
        return True

    def _warn(self, error: OSError) -> None:
        """Log the first error only, since writing is retried automatically."""
        if not self._has_warned:
            _logger.warning(
                "step log %s cannot be written (%s); training continues, and rows wait in memory for disk space",
                self._path,
                error.strerror or error,
            )
        self._has_warned = True


def _rename_old_log(path: Path) -> Path:
    """Rename the file to `<path>.1`, or to the first such name that is free, and return its new path."""
    for number in itertools.count(1):
        new_path = path.with_name(f"{path.name}.{number}")
        if not new_path.exists():
            os.rename(path, new_path)
            break
    return new_path


def check_folder(folder: object) -> Path | None:
    """Check the option `step_log_dir`, and return it as an absolute path. Raises ConfigError if it is unusable."""
    if folder is None:
        return None
    if not isinstance(folder, str | os.PathLike):
        raise ConfigError(f"step_log_dir={str(folder)[:80]!r} must be a path, such as 'runs/first/steps'")
    check_local("step_log_dir", folder)
    path = Path(os.path.abspath(os.fspath(folder)))
    # The folder is created later, so the closest one that exists must be writable.
    existing = next(ancestor for ancestor in (path, *path.parents) if ancestor.exists() or ancestor.is_symlink())
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        why = f"{existing} is not a folder that this process can write to"
        raise ConfigError(f"step_log_dir={str(folder)!r} cannot hold step logs: {why}; choose another")
    return path


class SessionLogs:
    """Writes one step log per session of a learner. Without a `folder`, it does nothing.

    A log is `<folder>/<name>-<generation>.jsonl`. The audit looks for it in `steps/` of the run's directory.
    """

    def __init__(self, folder: Path | None, name: str) -> None:
        self._folder = folder
        self._name = name
        self._log: StepLog | None = None
        self._sessions = 0
        self._step = 0

    def begin(self, generation: int) -> None:
        """Start the log of a new session. If that fails, raise RunError for the first session, later only warn."""
        if self._folder is None:
            return
        self.close(wait_s=0.0)
        self._sessions += 1
        self._step = 0
        try:
            self._log = StepLog(self._folder / f"{self._name}-{generation}.jsonl")
        except RunError as error:
            if self._sessions == 1:
                raise
            _logger.warning("%s; training continues without it", error)

    def write(self, tokens: int, loss: float | None) -> None:
        """Log the session's next counted step."""
        if self._log is not None:
            self._step += 1
            self._log.write(self._step, tokens, loss or 0.0)

    def close(self, *, wait_s: float | None = None) -> None:
        """Write waiting rows for up to `wait_s`, then close. Does nothing when closed."""
        if self._log is not None:
            self._log.close(wait_s=wait_s)
            self._log = None
