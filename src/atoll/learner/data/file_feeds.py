"""The training thread's side of a rank's feeds: it collects their states for rank 0, and installs new leases."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field

from atoll.learner.data.feed import Feed
from atoll.learner.data.sources import Slice
from atoll.learner.machine.lease_requests import FeedId
from atoll.learner.machine.shared_files import Assignment, FeedState

LEAD_STEPS = 4
"""A reader requests a lease this many steps early, because requests and answers travel only at step boundaries."""
LEAD_BURSTS = 2
"""A reader also requests early enough to supply this many bursts. A burst is its largest output in one step."""
OFFSETS_EVERY_S_MAX = 30.0
"""Longest time between two reports of the offsets. After a kill, the data since the last report is read again."""
OFFSETS_EVERY_SHARE = 0.02
"""Early in a session, offsets are reported more often: after this share of the time so far."""


@dataclass(slots=True)
class OwnFeed:
    """A feed, and what its rank has to remember about it."""

    feed: Feed
    files: dict[int, int]
    """Index of each file by the hash of its name."""
    lead_steps: int
    """The reader requests a lease this many steps before it needs that lease."""
    first_step: int
    counts_epochs: bool
    read_files: deque[float]
    """`Feed.read_files` at the last steps. The oldest is reported, because the loader still queues newer data."""
    started: int = 0
    """`Feed.started` at the last step."""
    wanted: int = 0
    """`Feed.wanted` at the last step."""
    outputs: float = 0.0
    """`Feed.outputs` at the last step."""
    burst_outputs: float = 0.0
    """The most outputs in one step. A later stage may take thousands at once."""
    piece_counts: dict[int, int] = field(default_factory=dict)
    """Number of pieces in the lease of each pass."""

    def observe(self, steps: int) -> bool:
        """Copy the feed's counters, `steps` steps after the feed was opened.

        Returns whether rank 0 needs a report now: the reader has begun a pass, wants a lease, or has failed on a file.
        """
        feed = self.feed
        started = int(feed.started)
        wanted = int(feed.wanted)
        outputs = feed.outputs
        has_moved = started != self.started or wanted != self.wanted
        if steps > self.lead_steps:  # The first steps fill the loader's buffers, and are no bursts.
            # Subtract one, because a single output may be a table with a whole lease. If that counted as a burst, each
            # lease would be longer than the last.
            self.burst_outputs = max(self.burst_outputs, outputs - self.outputs - 1)
        self.started = started
        self.wanted = wanted
        self.outputs = outputs
        return has_moved or feed.failures > feed.taken_failures

    def report(self, feed_id: FeedId, steps: int, *, with_offsets: bool) -> FeedState:
        """Return the state that `observe` has read, and update how far the reader looks ahead."""
        feed = self.feed
        lead_share = self._lead_share(steps)
        feed.lead_samples = feed.samples * lead_share
        lead_files = feed.outputs * lead_share / feed.file_outputs if feed.file_outputs and steps else 0.0
        piece_count = self.piece_counts.get(self.started, 0) if with_offsets else 0
        offsets = tuple(feed.offsets[:piece_count])
        self.read_files.append(feed.read_files)
        failures = feed.take_failures()  # Last, so that no pass counts as finished before its failures are known.
        return FeedState(
            feed_id,
            self.started,
            self.wanted,
            offsets,
            read_files=self.read_files[0],
            file_samples=round(feed.file_samples),
            lead_files=lead_files,
            samples=int(feed.samples),
            unleased_samples=int(feed.unleased_samples),
            failures=failures,
        )

    def _lead_share(self, steps: int) -> float:
        """Return the data that the reader uses while a request is on its way, as a share of all that it has read."""
        # Add the steps that the loader has prefetched. Otherwise the data per step would be overestimated at first.
        read_steps = steps + self.lead_steps / 2
        burst_share = LEAD_BURSTS * self.burst_outputs / max(1, self.outputs)
        return max(self.lead_steps / read_steps, burst_share)

    def install(self, assignment: Assignment) -> None:
        """Write a lease into the feed."""
        parts = [Slice(self.files[piece.file], piece.start, piece.stop, piece.offset) for piece in assignment.pieces]
        self.feed.put(assignment.pass_number, parts, is_surplus=assignment.is_surplus)
        started = self.feed.started
        self.piece_counts = {number: count for number, count in self.piece_counts.items() if number >= started}
        self.piece_counts[assignment.pass_number] = len(parts)


class FileFeeds:
    """All feeds of this rank."""

    def __init__(self) -> None:
        self.feeds: dict[FeedId, OwnFeed] = {}
        self._first_report_s: float | None = None
        self._next_report_s = 0.0

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Keep the readers from beginning a pass. Call `collect_states` and `install` within one such block."""
        feeds = [own.feed for own in self.feeds.values()]
        for feed in feeds:
            feed.is_held = True
        try:
            yield
        finally:
            for feed in feeds:
                feed.is_held = False

    def collect_states(self, steps: int, now_s: float) -> list[FeedState]:
        """Return the states that rank 0 needs at this step.

        A feed is included if it has urgent news or counts the run's epochs. All feeds are included at intervals.
        """
        if not self.feeds:
            return []
        is_due = now_s >= self._next_report_s
        if is_due:
            self._schedule_report(now_s)
        states = []
        for feed_id, own in self.feeds.items():
            feed_steps = steps - own.first_step
            has_news = own.observe(feed_steps)
            if is_due or has_news or own.counts_epochs:
                states.append(own.report(feed_id, feed_steps, with_offsets=is_due or has_news))
        return states

    def _schedule_report(self, now_s: float) -> None:
        if self._first_report_s is None:
            self._first_report_s = now_s
        elapsed_s = now_s - self._first_report_s
        self._next_report_s = now_s + min(OFFSETS_EVERY_S_MAX, OFFSETS_EVERY_SHARE * elapsed_s)

    def install(self, assignments: Iterable[Assignment]) -> None:
        """Write those leases that are for this rank."""
        for assignment in assignments:
            if assignment.feed in self.feeds:
                self.feeds[assignment.feed].install(assignment)

    def remove_sources(self, keys: Container[int]) -> None:
        """Forget the feeds of these sources."""
        self.feeds = {feed_id: own for feed_id, own in self.feeds.items() if feed_id.key not in keys}
