"""A disk that loses unsynced writes in a crash.

A file is a list of blocks, which can be any objects. `replace` models an atomic replacement: write a new file, sync it,
rename it.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from simulator.clock import Clock

TORN = object()
"""Block that a reader finds where a write was cut off."""


@dataclass(slots=True)
class _File:
    blocks: list[Any] = field(default_factory=list)
    synced: int = 0


class Disk:
    """Files by name. Each sync takes `write_ns`."""

    def __init__(self, clock: Clock, write_ns: int) -> None:
        self._clock = clock
        self._write_ns = write_ns
        self.full = False
        self.slow = 1.0
        self._files: dict[str, _File] = {}
        self._crashes = 0

    def append(self, name: str, block: Any) -> None:
        """Append to the page cache; a crash may lose the block until it is synced."""
        self._files.setdefault(name, _File()).blocks.append(block)

    def remove(self, name: str) -> None:
        """Remove a file, if it exists."""
        self._files.pop(name, None)

    def names(self) -> list[str]:
        """Return the names of all files."""
        return list(self._files)

    def drop_torn(self, name: str) -> None:
        """Cut a file off before a torn block, as the next writer of a tape does."""
        file = self._files.setdefault(name, _File())
        file.blocks = [block for block in file.blocks if block is not TORN]
        file.synced = len(file.blocks)

    def sync_now(self, name: str) -> None:
        """Sync immediately, if the duration does not matter."""
        file = self._files.setdefault(name, _File())
        file.synced = len(file.blocks)

    def sync(self, name: str, done: Callable[[bool], None]) -> None:
        """Sync all blocks appended so far, then call `done(True)`, or `done(False)` if the disk is full."""
        file = self._files.setdefault(name, _File())
        count = len(file.blocks)
        self._write_later(lambda: self._mark_synced(file, count), done)

    def replace(self, name: str, block: Any, done: Callable[[bool], None]) -> None:
        """Atomically replace the file's content with `block`."""
        self._write_later(lambda: self._files.__setitem__(name, _File([block], 1)), done)

    def _mark_synced(self, file: _File, count: int) -> None:
        file.synced = max(file.synced, count)

    def _write_later(self, act: Callable[[], None], done: Callable[[bool], None]) -> None:
        """Call `act` after the write time unless the disk is full, and report that to `done`. A crash cancels both."""
        crashes = self._crashes
        full = self.full

        def end() -> None:
            if crashes != self._crashes:
                return
            if not full:
                act()
            done(not full)

        self._clock.call_after(self._write_ns * self.slow, end)

    def read(self, name: str) -> list[Any]:
        """Return the current blocks, synced or not."""
        return list(self._files.get(name, _File()).blocks)

    def read_synced(self, name: str) -> list[Any]:
        """Return the blocks that are certain to survive a crash now."""
        file = self._files.get(name, _File())
        return file.blocks[: file.synced]

    def crash(self, chance: random.Random) -> None:
        """Simulate a power loss: synced blocks remain, and possibly some later ones, the last of them possibly torn."""
        self._crashes += 1
        for file in self._files.values():
            unsynced = len(file.blocks) - file.synced
            remaining = file.synced + chance.randint(0, unsynced)
            file.blocks = file.blocks[:remaining]
            if remaining > file.synced and chance.random() < 0.5:
                file.blocks[-1] = TORN
            file.synced = len(file.blocks)
