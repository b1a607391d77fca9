"""Requests leases of files for all readers of a learner, and reports how far they have read (R48).

This runs on the first rank. A reader works in *passes*, each over one lease, and a lease consists of *pieces* of files.
At each step, the ranks report the state of their readers (`update`). This module passes their needs and their progress
on to `LeaseRequests`, and assigns the syncer's answer to the readers' next passes (`assign`).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.learner.machine.lease_requests import FeedId, Grant, LeaseRequests
from atoll.protocol.file_messages import PARTS, READ, LeaseRequest, Piece, Source


class ReadFailure(NamedTuple):
    """A reader has failed on a file."""

    pass_number: int
    piece: int
    """Index of the piece in the lease of that pass, if the pass has a lease."""
    file: int
    """Index of the file in its source."""
    offset: int
    """Samples of the file that were read before the failure."""


class FeedState(NamedTuple):
    """A rank's report on one reader. Fields without a docstring are copies from `learner.data.feed.Feed`."""

    feed: FeedId
    started: int = 0
    wanted: int = 0
    offsets: tuple[int, ...] = ()
    read_files: float = 0.0
    file_samples: int = 0
    lead_files: float = 0.0
    """Data that the reader uses while a request is on its way; 0 if that is unknown."""
    samples: int = 0
    unleased_samples: int = 0
    failures: tuple[ReadFailure, ...] = ()
    """The failures since the last report."""


class Assignment(NamedTuple):
    """The lease for one pass of a reader."""

    feed: FeedId
    pass_number: int
    pieces: tuple[Piece, ...]
    is_surplus: bool
    """Whether the lease belongs to an epoch after the run's last one."""


@dataclass(slots=True)
class _TrackedFeed:
    state: FeedState
    leases: dict[int, dict[int, Piece]] = field(default_factory=dict)
    """The unfinished leases, as {pass number: {index in the lease: piece}}."""
    is_asking: bool = False
    read_files: float = 0.0
    failures: dict[int, list[ReadFailure]] = field(default_factory=dict)
    """The failures since the last step boundary, for each rank that has this feed."""

    @property
    def needs_request(self) -> bool:
        """Whether the reader wants a lease for its next pass, and none is granted or requested yet."""
        state = self.state
        is_in_last_lease = state.started >= max(self.leases, default=1)
        return state.wanted == state.started and is_in_last_lease and not self.is_asking


class _OpenSource(NamedTuple):
    source: Source
    epochs: Callable[[], int]


class SharedFiles:
    """The leases of one learner's readers, in one session."""

    def __init__(self, requests: LeaseRequests) -> None:
        self.is_surplus = False
        """Whether the newest lease belongs to an epoch after the run's last one."""
        self.unassigned: list[Grant] = []
        self._requests = requests
        self._sources: dict[int, _OpenSource] = {}
        self._feeds: dict[FeedId, _TrackedFeed] = {}
        self._passes = 0.0
        self._failed_feeds: set[FeedId] = set()

    def open(self, source: Source, epochs: Callable[[], int]) -> None:
        """Ask for the first leases of a source.

        Args:
            source: The source, as the syncer receives it.
            epochs: Returns the passes over the source after which the run ends; 0 if it does not end with them.
        """
        self._sources[source.key] = _OpenSource(source, epochs)
        self._requests.open(source)
        feed_ids = [FeedId(source.key, reader) for reader in range(source.readers)]
        for feed_id in feed_ids:
            self._feeds[feed_id] = _TrackedFeed(FeedState(feed_id), is_asking=True)
        want = LeaseRequest(source.key, epochs=epochs())
        # In a run by epochs, each reader first gets a small trial lease, from which it measures its files.
        wants = [want._replace(is_trial=True), want] if want.epochs else [want]
        for next_want, feed_id in itertools.product(wants, feed_ids):
            self._requests.ask(feed_id, next_want)

    def close(self, key: int) -> None:
        """Give the unread pieces of a source back to the syncer."""
        closed = self._sources.pop(key, None)
        if closed is None:
            return
        for reader in range(closed.source.readers):
            feed = self._feeds.pop(FeedId(key, reader))
            for lease in feed.leases.values():
                self._requests.give_back(lease.values())
        self._requests.close(key)

    def take_passes(self) -> float:
        """Return the data that was read since the last call, in passes over the source that weighs most."""
        passes = self._passes + self._requests.skipped_passes
        self._passes = 0.0
        self._requests.skipped_passes = 0.0
        return passes

    # ------------------------------------------------------------ readers

    def update(self, states: Iterable[FeedState], rank: int) -> None:
        """Process a rank's reports on its readers."""
        main_key = max(self._sources, key=lambda key: self._sources[key].source.weight, default=None)
        for state in states:
            feed = self._feeds.get(state.feed)
            if feed is None:
                continue
            feed.failures.setdefault(rank, []).extend(state.failures)
            for failure in state.failures:
                self._return_piece(feed, failure)
            if state.started >= feed.state.started:  # Another rank with the same feed may be further.
                self._advance_feed(feed, state, is_main_source=state.feed.key == main_key)

    def _advance_feed(self, feed: _TrackedFeed, state: FeedState, *, is_main_source: bool) -> None:
        """Record a reader's progress, and queue a request for its next lease if it needs one."""
        source, epochs = self._sources[state.feed.key]
        new_files = max(0.0, state.read_files - feed.read_files)
        if is_main_source:
            self._passes += new_files / source.files
        new_samples = max(0, state.samples - feed.state.samples)
        self._requests.count_samples(new_samples, max(0, state.unleased_samples - feed.state.unleased_samples))
        feed.state = state
        feed.read_files += new_files
        self._record_offsets(feed)
        self._requests.send_offsets()
        if feed.needs_request:
            feed.is_asking = True
            want = LeaseRequest(source.key, round(state.lead_files * PARTS), state.file_samples, epochs())
            self._requests.ask(state.feed, want)

    def _record_offsets(self, feed: _TrackedFeed) -> None:
        """Mark the leases of earlier passes as read, and advance the pieces of the current pass."""
        current_pass = feed.state.started
        finished_passes = [number for number in feed.leases if number < current_pass]
        for number in finished_passes:
            for piece in feed.leases.pop(number).values():
                self._requests.add_offset(piece, READ)
        pieces = feed.leases.get(current_pass, {})
        for index, offset in enumerate(feed.state.offsets):
            if index in pieces and offset > pieces[index].offset:
                pieces[index] = self._requests.add_offset(pieces[index], offset)

    def _return_piece(self, feed: _TrackedFeed, failure: ReadFailure) -> None:
        """Give back the rest of a piece on which a reader has failed, so that another site can try it."""
        self._failed_feeds.add(feed.state.feed)
        piece = feed.leases.get(failure.pass_number, {}).pop(failure.piece, None)
        if piece is not None:
            self._requests.add_offset(piece, failure.offset)
            self._requests.give_back([piece])

    def take_failures(self) -> dict[FeedId, list[list[ReadFailure]]]:
        """Return the feeds with new failures. Each has one list for every rank that shares the feed."""
        failures_by_feed = {}
        for feed_id in sorted(self._failed_feeds & self._feeds.keys()):
            feed = self._feeds[feed_id]
            failures_by_feed[feed_id] = [sorted(failures) for failures in feed.failures.values()]
            feed.failures = {rank: [] for rank in feed.failures}
        self._failed_feeds.clear()
        return failures_by_feed

    def assign(self, keys: Container[int] | None = None) -> list[Assignment]:
        """Assign the granted leases of these sources, or of all, to their readers' next passes.

        No reader may begin a pass meanwhile, so all ranks must hold their feeds (`FileFeeds.held`).
        """
        assignments = []
        granted = self.unassigned
        self.unassigned = []
        for feed_id, pieces in granted:
            feed = self._feeds.get(feed_id)
            if feed is None:
                self._requests.give_back(pieces)
            elif keys is not None and feed_id.key not in keys:
                self.unassigned.append(Grant(feed_id, pieces))
            else:
                feed.is_asking = False
                if pieces:
                    assignments.append(self._assign_next_pass(feed, pieces))
        return assignments

    def _assign_next_pass(self, feed: _TrackedFeed, pieces: tuple[Piece, ...]) -> Assignment:
        feed_id = feed.state.feed
        pass_number = max([feed.state.started, *feed.leases]) + 1
        feed.leases[pass_number] = dict(enumerate(pieces))
        epochs = self._sources[feed_id.key].epochs()
        is_surplus = 0 < epochs <= pieces[0].epoch
        if epochs:
            self.is_surplus = is_surplus
        return Assignment(feed_id, pass_number, pieces, is_surplus)
