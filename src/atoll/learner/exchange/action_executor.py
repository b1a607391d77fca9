"""Carries out the machine's actions on the model, and tracks the copies that are still running."""

import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from atoll.learner.exchange.step_timers import Timers
from atoll.learner.machine.events import ApplyUpdate, Capture, CaptureSeed, CopyOut, ModelAction
from atoll.protocol.messages import ConstantPart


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
    """Completes the copy after that work. That of an update changes the model, so it runs at a step boundary."""

    @property
    def ready(self) -> bool:
        """Whether `finish` would return without waiting."""
        return self.event is None or self.event.query()

    def wait(self) -> None:
        """Wait for the background work, on any thread."""
        if self.event is not None:
            self.event.synchronize()

    def finish(self) -> None:
        """Wait for the background work, then end the copy."""
        self.wait()
        self.end()


DONE = PendingCopy(None, lambda: None)
PendingConstants = Callable[[], tuple[ConstantPart, ...]]
"""Waits, on any thread, for the changed integer tensors, which may still be on their way from a device."""
CONSTANTS_FRAGMENT = 0
"""The fragment with whose contributions they travel."""


def no_constants() -> tuple[ConstantPart, ...]:
    """The `PendingConstants` of a capture without integer tensors."""
    return ()


class CopyQueue:
    """Copies that end in the order in which they began."""

    def __init__(self) -> None:
        self._copies: deque[tuple[int, PendingCopy]] = deque()

    def __len__(self) -> int:
        return len(self._copies)

    def add(self, fragment: int, copy: PendingCopy) -> None:
        self._copies.append((fragment, copy))

    @property
    def ready(self) -> int:
        """Number of copies at the front of the queue that can end without waiting."""
        for count, (_, copy) in enumerate(self._copies):
            if not copy.ready:
                return count
        return len(self._copies)

    def end(self, count: int) -> list[int]:
        """End the `count` oldest copies, waiting if necessary. Returns their fragments."""
        fragments = []
        for _ in range(count):
            fragment, copy = self._copies.popleft()
            copy.finish()
            fragments.append(fragment)
        return fragments

    def drop(self) -> None:
        """Wait until no copy uses the buffers, and end none."""
        while self._copies:
            _, copy = self._copies.popleft()
            with contextlib.suppress(Exception):  # Another rank may be gone, or Python may have ended its threads.
                copy.wait()


class ActionExecutor:
    """The copies of one process.

    Args:
        begin: Starts an action on the model.
        timers: Receives the time that the training thread spends.
        async_copies: Captures and updates run beside training until they are ended. Otherwise `start` completes them.
        read_constants: Starts reading the integer tensors, if the model has any.
    """

    def __init__(
        self,
        begin: Callable[[ModelAction], PendingCopy],
        timers: Timers,
        *,
        async_copies: bool,
        read_constants: Callable[[], PendingConstants] = lambda: no_constants,
    ) -> None:
        self.changed_constants: PendingConstants = no_constants
        """Returns them as they were at the newest capture of CONSTANTS_FRAGMENT."""
        self._read_constants = read_constants
        self.async_copies = async_copies
        self.captures = CopyQueue()
        self.updates = CopyQueue()
        self.on_capture: Callable[[PendingCopy], None] = lambda copy: None
        """Receives each capture that begins in the background."""
        self._begin = begin
        self._timers = timers

    def start(self, action: ModelAction) -> None:
        """Start one action, and complete it unless it can run in the background."""
        if self.async_copies and isinstance(action, ApplyUpdate):  # This may happen in the middle of a step.
            self.updates.add(action.fragment, self._begin(action))
            return
        reads_model = isinstance(action, Capture | CaptureSeed | CopyOut)
        with self._timers.timed("capture" if reads_model else "apply"):
            if isinstance(action, Capture) and action.announce.fragment == CONSTANTS_FRAGMENT:
                self.changed_constants = self._read_constants()
            copy = self._begin(action)
            if self.async_copies and isinstance(action, Capture):
                self.captures.add(action.announce.fragment, copy)
                self.on_capture(copy)
            else:
                copy.finish()

    @property
    def ready_updates(self) -> int:
        """Number of updates, from the oldest on, that can end without waiting."""
        return self.updates.ready

    def end_updates(self, count: int) -> list[int]:
        """Write the `count` oldest updates into the model, waiting if necessary. Returns their fragments."""
        if not count:
            return []
        with self._timers.timed("apply"):
            return self.updates.end(count)

    def end_captures(self, count: int) -> list[int]:
        """End the `count` oldest captures, waiting if necessary. Returns their fragments."""
        return self.captures.end(count)

    def drop_copies(self) -> None:
        """Wait until no copy uses the buffers, and leave the model as it is."""
        self.captures.drop()
        self.updates.drop()
