"""The feeds of one rank: it reads their state for the first rank, and writes the leases that come back."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from atoll.learner.data.feed import Feed
from atoll.learner.data.sources import Slice
from atoll.learner.machine.shared_files import Assignment, FeedId, FeedState

LEAD_STEPS = 4
"""Steps between a reader's request and its need. Requests and answers are exchanged only at step boundaries."""
LEAD_BURSTS = 2
OFFSETS_EVERY_S_MAX = 30.0
OFFSETS_EVERY_SHARE = 0.02
"""Time between two reports of the offsets, and its limit as a share of the time so far. A kill repeats that much."""


@dataclass(slots=True)
class OwnFeed:
    """A feed, and what its rank has to remember about it."""

    feed: Feed
    files: dict[int, int]
    """Index of each file by its name."""
    lead_steps: int
    first_step: int
    counts_epochs: bool
    read_files: deque[float]
    """The feed's value at the last steps. The oldest counts, because newer data still waits in the loader's queue."""
    reported: tuple[float, float] = (0, 0)
    pieces: dict[int, int] = field(default_factory=dict)
    """Number of pieces by pass."""
    outputs: float = 0.0
    burst_outputs: float = 0.0
    """The feed's outputs at the last step, and the most in one step. A later stage may take thousands at once."""


class FileFeeds:
    """All feeds of this rank."""

    def __init__(self) -> None:
        self.feeds: dict[FeedId, OwnFeed] = {}
        self._first_s = self._due_s = 0.0

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Keep the readers from beginning a pass. Call `news` and `install` within one such block."""
        feeds = [own.feed for own in self.feeds.values()]
        for feed in feeds:
            feed.is_held = True
        try:
            yield
        finally:
            for feed in feeds:
                feed.is_held = False

    def news(self, steps: int, now_s: float) -> list[FeedState]:
        """Return the state of the feeds that have begun a pass, want a lease or have failed, and at times of all."""
        if not self.feeds:
            return []
        if is_due := now_s >= self._due_s:
            self._first_s = self._first_s or now_s
            self._due_s = now_s + min(OFFSETS_EVERY_S_MAX, OFFSETS_EVERY_SHARE * (now_s - self._first_s))
        found = []
        for name, own in self.feeds.items():
            before = own.reported
            own.reported = (own.feed.started, own.feed.wanted)
            outputs = own.outputs
            own.outputs = own.feed.outputs
            if steps - own.first_step > own.lead_steps:  # the first steps fill the loader's buffers
                # One output may be a whole lease, as a table. If it counted, each lease would be longer than the last.
                own.burst_outputs = max(own.burst_outputs, own.outputs - outputs - 1)
            has_news = before != own.reported or own.feed.failures > own.feed.taken_failures
            if is_due or own.counts_epochs or has_news:
                found.append(_state(name, own, steps - own.first_step, with_offsets=is_due or has_news))
        return found

    def install(self, assignments: Iterable[Assignment]) -> None:
        """Write those leases that are for this rank."""
        for each in assignments:
            if (own := self.feeds.get(each.feed)) is not None:
                parts = [Slice(own.files[piece.file], *piece[3:]) for piece in each.pieces]
                own.feed.put(each.number, parts, is_surplus=each.is_surplus)
                own.pieces = {n: count for n, count in own.pieces.items() if n >= own.feed.started}
                own.pieces[each.number] = len(parts)


def _state(name: FeedId, own: OwnFeed, steps: int, *, with_offsets: bool) -> FeedState:
    feed = own.feed
    (started, wanted) = map(int, own.reported)
    # A loader prefetches about as many steps as the lead has, so the first steps would overstate the rate.
    leads = max(own.lead_steps / (steps + own.lead_steps / 2), LEAD_BURSTS * own.burst_outputs / max(1, own.outputs))
    feed.lead_samples = feed.samples * leads
    lead_files = feed.outputs * leads / feed.file_outputs if feed.file_outputs and steps else 0.0
    offsets = tuple(feed.offsets[: own.pieces.get(started, 0)]) if with_offsets else ()
    own.read_files.append(feed.read_files)
    failures = feed.take_failures()  # Last, so that no pass counts as finished before its failures are known.
    return FeedState(
        name,
        started,
        wanted,
        offsets,
        read_files=own.read_files[0],
        file_samples=round(feed.file_samples),
        lead_files=lead_files,
        samples=int(feed.samples),
        unleased_samples=int(feed.unleased_samples),
        failures=failures,
    )
