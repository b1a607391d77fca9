"""Lets ranks that have skipped a stream's batches wait for those that are still skipping.

A long skip takes each rank another time. The first one to finish would enter a collective, which times out.

This is no barrier: a rank waits only for those that have reported a skip, and these need nobody to finish it. So it
cannot hang if a rank has no loader, or if a pipeline stage reads only after it has received its inputs.

Ranks also wait for each other after *opening* a stream, or a fast one could end its skip before a slow one has begun.
That wait is only for other openings. A late rank would otherwise begin its skip when all others have ended theirs.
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
        self._reading: dict[int, bool] = {}
        """The ranks that read batches, and whether each is opening its stream."""
        self._waiting: dict[int, bool] = {}
        """The ranks that have ended, and whether each has only opened its stream."""
        self._is_closed = False

    def record(self, report: Skipping) -> tuple[int, ...]:
        """Record that a skip has begun or ended. Returns the ranks that may go on now."""
        if report.has_ended:
            self._reading.pop(report.rank, None)
            self._waiting[report.rank] = report.is_opening
        else:
            self._reading[report.rank] = report.is_opening
        return self._release()

    def close(self) -> tuple[int, ...]:
        """Let no rank wait from now on, because one is gone. Returns those that are waiting."""
        self._is_closed = True
        return self._release()

    def _release(self) -> tuple[int, ...]:
        released = tuple(rank for rank, has_opened in sorted(self._waiting.items()) if self._may_go_on(has_opened))
        for rank in released:
            del self._waiting[rank]
        return released

    def _may_go_on(self, has_opened: bool) -> bool:
        if self._is_closed:
            return True
        if has_opened:
            return not any(self._reading.values())
        return not self._reading


class RankSkips:
    """One rank's side. `send` passes its reports to rank 0, and the answers arrive at `receive`, on any thread."""

    def __init__(self, rank: int, send: Callable[[Skipping], None]) -> None:
        self._rank = rank
        self._send = send
        self._may_go_on = threading.Event()
        self._is_closed = False

    @contextlib.contextmanager
    def skipping(self, *, is_opening: bool = False) -> Iterator[None]:
        """Make other ranks wait for this block after their own, and then wait for theirs."""
        self._send(Skipping(self._rank, has_ended=False, is_opening=is_opening))
        try:
            yield
        finally:
            self._may_go_on.clear()
            self._send(Skipping(self._rank, has_ended=True, is_opening=is_opening))
        while not self._is_closed and not self._may_go_on.wait(ACTIVITY_EVERY_S):
            ActivityReporter().report(was_merged=False)  # Otherwise this node's launcher would take it for a hang.

    def receive(self, ended: SkipsEnded) -> None:
        if self._rank in ended.ranks:
            self._may_go_on.set()

    def close(self) -> None:
        """Wait no longer, because the link to rank 0 has ended."""
        self._is_closed = True
        self._may_go_on.set()
