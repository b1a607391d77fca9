"""The virtual clock."""

from __future__ import annotations

import heapq
from collections.abc import Callable


class Clock:
    """Runs callbacks in order of their time. `now_ns` never decreases."""

    def __init__(self) -> None:
        self.now_ns = 0
        self._count = 0
        self._heap: list[tuple[int, int, Callable[[], object]]] = []

    def call_at(self, at_ns: int, callback: Callable[[], object]) -> None:
        """Schedule `callback` for `at_ns`, or for now if that has passed."""
        self._count += 1
        heapq.heappush(self._heap, (max(at_ns, self.now_ns), self._count, callback))

    def call_after(self, delay_ns: float, callback: Callable[[], object]) -> None:
        """Schedule `callback` in `delay_ns`."""
        self.call_at(self.now_ns + int(delay_ns), callback)

    def due(self) -> bool:
        """Whether a callback is due at the current time."""
        return bool(self._heap) and self._heap[0][0] <= self.now_ns

    def run_next(self) -> bool:
        """Run the earliest callback; return False if there is none."""
        if not self._heap:
            return False
        self.now_ns, _, callback = heapq.heappop(self._heap)
        callback()
        return True


class Timer:
    """A timer with one deadline; setting it again replaces the previous one, as in the real drivers."""

    def __init__(self, clock: Clock, callback: Callable[[], None]) -> None:
        self._clock = clock
        self._callback = callback
        self._at_ns: int | None = None

    def set(self, at_ns: int) -> None:
        """Call back at `at_ns`, unless another time is set before."""
        self._at_ns = at_ns
        self._clock.call_at(at_ns, lambda: self._due(at_ns))

    def _due(self, at_ns: int) -> None:
        if self._at_ns == at_ns:
            self._callback()
