"""Carries out the machine's actions on the model, and tracks the copies that are still running."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from atoll.errors import AtollError
from atoll.learner.machine.events import (
    ApplyUpdate,
    Capture,
    Captured,
    CaptureSeed,
    CopyOut,
    ModelAction,
    UpdateApplied,
)
from atoll.learner.step_timers import Timers


class Completion(Protocol):
    """The completion of background work, such as a CUDA event."""

    def query(self) -> bool:
        """Return whether the work is done."""

    def synchronize(self) -> None:
        """Wait until the work is done."""


@dataclass(frozen=True, slots=True)
class PendingCopy:
    """A copy between the model and the agent's buffers that has begun."""

    event: Completion | None
    """Signals the end of the background work; None if there is none."""
    end: Callable[[], None]
    """Completes the copy after that work. It may change the model, so it runs at a step boundary."""

    @property
    def ready(self) -> bool:
        """Whether `finish` would return without waiting."""
        return self.event is None or self.event.query()

    def finish(self) -> None:
        """Wait for the event, then end the copy."""
        if self.event is not None:
            self.event.synchronize()
        self.end()


DONE = PendingCopy(None, lambda: None)


class ActionExecutor:
    """Ends copies in the order in which they began. All ranks of a learner end the same ones at each boundary.

    Args:
        begin: Starts an action on the model.
        timers: Receives the time spent.
        async_copies: Captures and updates run beside training until `end` is called. Otherwise `start` completes them.
    """

    def __init__(self, begin: Callable[[ModelAction], PendingCopy], timers: Timers, *, async_copies: bool) -> None:
        self.async_copies = async_copies
        self._begin = begin
        self._timers = timers
        self._copies: deque[tuple[PendingCopy, Captured | UpdateApplied]] = deque()

    def start(self, action: ModelAction) -> None:
        """Start one action, and complete it unless it can run in the background."""
        reads_model = isinstance(action, Capture | CaptureSeed | CopyOut)
        with self._timers.timed("capture" if reads_model else "apply"):
            copy = self._begin(action)
            if self.async_copies and isinstance(action, Capture):
                self._copies.append((copy, Captured(action.announce.fragment)))
            elif self.async_copies and isinstance(action, ApplyUpdate):
                self._copies.append((copy, UpdateApplied(action.fragment)))
            else:
                copy.finish()

    @property
    def pending(self) -> int:
        """Number of copies that have not ended."""
        return len(self._copies)

    @property
    def ready(self) -> int:
        """Number of copies at the front of the queue that can end without waiting."""
        for count, (copy, _) in enumerate(self._copies):
            if not copy.ready:
                return count
        return len(self._copies)

    def end(self, count: int) -> list[Captured | UpdateApplied]:
        """End the `count` oldest copies, waiting if necessary. Returns the events for the state machine."""
        events = []
        for _ in range(count):
            copy, event = self._copies.popleft()
            with self._timers.timed("apply"):
                copy.finish()
            events.append(event)
        return events

    def drop_copies(self) -> None:
        """Wait until no copy uses the buffers, and leave the model as it is."""
        while self._copies:
            copy, _ = self._copies.popleft()
            if copy.event is not None:
                with contextlib.suppress(AtollError):  # Another rank may be gone.
                    copy.event.synchronize()
