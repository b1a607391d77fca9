"""Lets ranks that have skipped a stream's batches wait for those that are still skipping.

A long skip takes each rank another time. The first one to finish would enter a collective, which times out.

This is no barrier: a rank waits only for those that have reported a skip, and these need nobody to finish it. So it
cannot hang if a rank has no loader, or if a pipeline stage reads only after it has received its inputs.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator

from atoll.common.script_events import ActivityReporter
from atoll.learner.ranks.messages import Skipping, SkipsEnded

ACTIVITY_EVERY_S = 2.0


class SiteSkips:
    """Rank 0's record of all skips."""

    def __init__(self) -> None:
        self._skipping: set[int] = set()
        self._waiting: set[int] = set()
        self._is_closed = False

    def record(self, report: Skipping) -> tuple[int, ...]:
        """Record that a skip has begun or ended. Returns the ranks that may go on now."""
        if report.has_ended:
            self._skipping.discard(report.rank)
            self._waiting.add(report.rank)
        else:
            self._skipping.add(report.rank)
        return self._release()

    def close(self) -> tuple[int, ...]:
        """Let no rank wait from now on, because one is gone. Returns those that are waiting."""
        self._is_closed = True
        return self._release()

    def _release(self) -> tuple[int, ...]:
        if self._skipping and not self._is_closed:
            return ()
        released = tuple(sorted(self._waiting))
        self._waiting.clear()
        return released


class RankSkips:
    """One rank's side. `send` passes its reports to rank 0, and the answers arrive at `receive`, on any thread."""

    def __init__(self, rank: int, send: Callable[[Skipping], None]) -> None:
        self._rank = rank
        self._send = send
        self._may_go_on = threading.Event()
        self._is_closed = False

    @contextlib.contextmanager
    def skipping(self) -> Iterator[None]:
        """Make other ranks wait for this block after their own, and then wait for theirs."""
        self._send(Skipping(self._rank, has_ended=False))
        try:
            yield
        finally:
            self._may_go_on.clear()
            self._send(Skipping(self._rank, has_ended=True))
        while not self._is_closed and not self._may_go_on.wait(ACTIVITY_EVERY_S):
            ActivityReporter().report(was_merged=False)  # Otherwise this node's launcher would take it for a hang.

    def receive(self, ended: SkipsEnded) -> None:
        if self._rank in ended.ranks:
            self._may_go_on.set()

    def close(self) -> None:
        """Wait no longer, because the link to rank 0 has ended."""
        self._is_closed = True
        self._may_go_on.set()
