"""The tape of a simulated syncer on its disk, and the actions that wait until lines are stored (R11)."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from atoll.storage.tape.records import Record
from simulator.disk import Disk
from simulator.environment import Environment

RETRY_NS = 1_000_000_000


class Writer(Protocol):
    """The simulated syncer, as its tape uses it."""

    disk: Disk

    def when_awake(self, act: Callable[[], None], /) -> None: ...
    def unless_dead(self, act: Callable[..., object], /) -> Callable[..., Any]: ...
    def commit_done(self, record: Record, /) -> None: ...


class SimTapeStore:
    """Stores lines and commits, and retries while the disk is full."""

    def __init__(self, world: Environment, syncer: Writer) -> None:
        self._clock = world.clock
        self._syncer = syncer
        self._disk = syncer.disk
        self._chance = random.Random(f"syncer/{world.seed}")
        self._commits: deque[Record] = deque()
        self._held: deque[Callable[[], None]] | None = None
        """Actions that wait for a line to be stored; None while nothing has to wait."""
        self._is_flushing = False

    @property
    def is_blocked(self) -> bool:
        """Whether messages must wait for a line."""
        return self._held is not None

    def write(self, record: Record, *, sync: bool) -> None:
        """Append a line. With `sync`, the syncer's later messages wait until the line is stored."""
        self._disk.append("tape", record)
        if sync and (self._disk.full or self.is_blocked):
            self.when_stored(lambda: None)  # Later messages queue up behind this empty callback.
        elif sync:
            self._disk.sync_now("tape")

    def commit(self, record: Record) -> None:
        """Append a line, and report to the syncer when it is stored."""
        self._disk.append("tape", record)
        self._commits.append(record)
        self._flush()

    def when_safe(self, act: Callable[[], None]) -> None:
        """Call `act` once all lines with `sync` are stored."""
        if self._held is None:
            act()
        else:
            self._held.append(act)

    def when_stored(self, act: Callable[[], None]) -> None:
        """Call `act` once all lines are stored."""
        if not self._held:
            self._held = deque()
        self._held.append(act)
        self._flush()

    def abandon(self) -> None:
        """Drop everything that waits, because the process has died."""
        self._held = None
        self._is_flushing = False
        self._commits.clear()

    def lose_power(self) -> None:
        """Lose some of the lines that were not stored."""
        self._disk.crash(self._chance)
        self._disk.drop_torn("tape")

    def _flush(self) -> None:
        if self._is_flushing or not (self._commits or self._held):
            return
        self._is_flushing = True
        syncer = self._syncer
        on_synced = partial(self._on_synced, len(self._held or ()), len(self._commits))
        # The syncer may die during the sync, or while the result waits for a suspension to end. So it is checked twice.
        self._disk.sync(
            "tape", syncer.unless_dead(lambda ok: syncer.when_awake(syncer.unless_dead(partial(on_synced, ok))))
        )

    def _on_synced(self, held_count: int, commit_count: int, ok: bool) -> None:
        """Release the actions and commits that were waiting when the flush began."""
        if not ok:
            self._clock.call_after(RETRY_NS, self._syncer.unless_dead(self._flush_again))
            return
        for _ in range(held_count):
            assert self._held is not None
            act = self._held.popleft()
            act()
        if not self._held:
            self._held = None
        for _ in range(commit_count):
            self._syncer.commit_done(self._commits.popleft())
        self._flush_again()

    def _flush_again(self) -> None:
        self._is_flushing = False
        self._flush()
