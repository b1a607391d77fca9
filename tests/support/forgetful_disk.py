"""A disk that forgets at a crash what was not synced, under the real code.

Only the syncs are watched. What a file holds when it is synced is safe; of what came later each page of 4 KiB may have
reached the disk or not, and so may names that were made since their folder was synced.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

PAGE = 4096


class ForgetfulDisk:
    """Watches everything below `root`. `forgets`: says of each sync whether it does nothing, as if it were left out."""

    def __init__(
        self, root: Path, monkeypatch: pytest.MonkeyPatch, forgets: Callable[[Path], bool] = lambda path: False
    ) -> None:
        self._root = root
        self._forgets = forgets
        self._names: dict[Path, set[str]] = {}
        """Folder -> its names at its last sync."""
        self._safe: dict[int, bytes] = {}
        """Inode -> what it held at its last sync."""
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, self._watched(getattr(os, name)))

    def _watched(self, real: Callable[[int], None]) -> Callable[[int], None]:
        def sync(fd: int) -> None:
            path = Path(os.readlink(f"/proc/self/fd/{fd}"))
            if self._root in (path, *path.parents) and not self._forgets(path):
                if path.is_dir():
                    self._names[path] = set(os.listdir(path))
                else:
                    self._safe[os.fstat(fd).st_ino] = path.read_bytes()

        return sync

    def crash(self, to: Path, chance: random.Random) -> None:
        """What a machine finds that comes back after a power cut, as a copy."""
        for folder in [self._root, *sorted(path for path in self._root.rglob("*") if path.is_dir())]:
            target = to / folder.relative_to(self._root)
            unsynced = folder != self._root and folder.name not in self._names.get(folder.parent, ())
            if folder != self._root and (not target.parent.exists() or (unsynced and chance.random() < 0.5)):
                continue
            target.mkdir(parents=True, exist_ok=True)
            known = self._names.get(folder, set())
            for path in (path for path in folder.iterdir() if path.is_file()):
                if path.name in known or chance.random() < 0.5:
                    (target / path.name).write_bytes(self._left(path, chance))

    def _left(self, path: Path, chance: random.Random) -> bytes:
        """Some pages of now, the others as they were synced; where there are none, zeros."""
        now = path.read_bytes()
        safe = self._safe.get(path.stat().st_ino, b"")
        size = len(now) if chance.random() < 0.5 else len(safe) or len(now)
        now = now.ljust(size, b"\0")
        safe = safe.ljust(size, b"\0")
        pages = [(now if chance.random() < 0.5 else safe)[at : at + PAGE] for at in range(0, size, PAGE)]
        return b"".join(pages)[:size]
