"""A simulated disk that loses unsynced data in a crash.

It intercepts only the syncs. A file's content at its last sync is durable. Each 4 KiB page written later survives at
random, and so does each name created since its folder's last sync.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

PAGE = 4096


class ForgetfulDisk:
    """Tracks syncs below `root`. forgets: returns whether to ignore the sync of a path, as if it were missing."""

    def __init__(
        self, root: Path, monkeypatch: pytest.MonkeyPatch, forgets: Callable[[Path], bool] = lambda path: False
    ) -> None:
        self._root = root
        self._forgets = forgets
        self._names: dict[Path, set[str]] = {}
        """Names in each folder at its last sync."""
        self._synced: dict[int, bytes] = {}
        """Content of each inode at its last sync."""
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, self._watched(getattr(os, name)))

    def _watched(self, real: Callable[[int], None]) -> Callable[[int], None]:
        def sync(fd: int) -> None:
            path = Path(os.readlink(f"/proc/self/fd/{fd}"))
            if self._root in (path, *path.parents) and not self._forgets(path):
                if path.is_dir():
                    self._names[path] = set(os.listdir(path))
                else:
                    self._synced[os.fstat(fd).st_ino] = path.read_bytes()

        return sync

    def crash(self, to: Path, rng: random.Random) -> None:
        """Copy the files to `to` as they might be after a power cut."""
        for folder in [self._root, *sorted(path for path in self._root.rglob("*") if path.is_dir())]:
            target = to / folder.relative_to(self._root)
            unsynced = folder != self._root and folder.name not in self._names.get(folder.parent, ())
            if folder != self._root and (not target.parent.exists() or (unsynced and rng.random() < 0.5)):
                continue
            target.mkdir(parents=True, exist_ok=True)
            synced_names = self._names.get(folder, set())
            for path in (path for path in folder.iterdir() if path.is_file()):
                if path.name in synced_names or rng.random() < 0.5:
                    (target / path.name).write_bytes(self._surviving_bytes(path, rng))

    def _surviving_bytes(self, path: Path, rng: random.Random) -> bytes:
        """Return a random mix of the file's current and synced pages. Missing pages are zeros."""
        current = path.read_bytes()
        synced = self._synced.get(path.stat().st_ino, b"")
        size = len(current) if rng.random() < 0.5 else len(synced) or len(current)
        current = current.ljust(size, b"\0")
        synced = synced.ljust(size, b"\0")
        pages = [(current if rng.random() < 0.5 else synced)[at : at + PAGE] for at in range(0, size, PAGE)]
        return b"".join(pages)[:size]
