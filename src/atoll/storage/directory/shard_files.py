"""The directory of one of several shards.

A shard locks it and records the newest term that it has accepted, so that it can refuse an older syncer (R13).
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from atoll.common.atomic_files import is_locked, try_lock, write_atomic
from atoll.common.bucket import Location, local_folder
from atoll.errors import FencedError, RunError
from atoll.storage.directory.run_directory import SHARDS_FOLDER, RunDir, open_rundir, owner_of

LOCK = "lock"
TERM = "term"


class ShardFiles:
    """The directory of one shard process.

    Args:
        path: The run's directory or bucket, as this shard sees it.
        number: The shard's number. If None, it is taken from existing files, or later from the syncer.
    """

    def __init__(self, path: Location, number: int | None) -> None:
        self._path = path
        self.run_id = owner_of(path) if path.exists() else None
        self.number = self._find_number() if number is None else number
        self._lock_fd: int | None = None

    def _folder(self, number: int) -> Path:
        return local_folder(self._path) / SHARDS_FOLDER / str(number)

    def _find_number(self) -> int | None:
        """Return the first shard number that has files here and no process."""
        shards = local_folder(self._path) / SHARDS_FOLDER
        if not shards.is_dir():
            return None
        numbers = [int(path.name) for path in shards.iterdir() if path.name.isdigit()]
        for number in sorted(numbers):
            if not is_locked(self._folder(number) / LOCK):
                return number
        return None

    def lock(self, run_id: str, number: int, term: int) -> RunDir:
        """Lock the directory for this shard of this run.

        Raises RunError if another process holds it, FencedError if `term` is outdated.
        """
        rundir = open_rundir(self._path, run_id)
        folder = self._folder(number)
        folder.mkdir(parents=True, exist_ok=True)
        if self._lock_fd is None:
            self._lock_fd = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
            if not try_lock(self._lock_fd):
                self.close()
                raise RunError(f"shard {number} of the run in {self._path} is already running; give another --number")
        newest = 0
        with contextlib.suppress(OSError, ValueError):
            newest = int((folder / TERM).read_text())
        if term < newest:
            raise FencedError(f"the syncer has term {term}, but shard {number} has accepted term {newest}")
        write_atomic(folder / TERM, f"{term}\n".encode())
        self.run_id = run_id
        self.number = number
        return rundir

    def close(self) -> None:
        """Release the lock."""
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None
