"""A process that can be suspended, as by SIGSTOP or a closed laptop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable


class Suspension:
    """Queues a process's work while it is suspended. Several suspensions may overlap."""

    def __init__(self) -> None:
        self._depth = 0
        self._queue: deque[Callable[[], None]] = deque()
        self.since_ns = 0
        """Time at which the newest suspension began."""

    @property
    def is_active(self) -> bool:
        return self._depth > 0

    @property
    def has_backlog(self) -> bool:
        """Whether work from a suspension is still waiting."""
        return bool(self._queue)

    def begin(self, now_ns: int) -> None:
        self._depth += 1
        self.since_ns = now_ns

    def end(self) -> None:
        """End one suspension. Call `run_backlog` afterward."""
        self._depth -= 1

    def run(self, act: Callable[[], None]) -> None:
        """Call `act` now, or when the process resumes."""
        if self._depth:
            self._queue.append(act)
        else:
            act()

    def run_backlog(self) -> None:
        """Do the queued work, unless the process is suspended again."""
        while self._queue and not self._depth:
            act = self._queue.popleft()
            act()

    def drop_backlog(self) -> None:
        self._queue.clear()
