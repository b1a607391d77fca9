"""Requests leases of files for all readers of a learner, and reports how far they have read (R48).

This runs on the first rank. A reader works in *passes*, each over one lease, and a lease consists of *pieces* of files.
At each step, the ranks report the state of their readers (`update`). This module collects their needs and their
progress into one request at a time (`request`), and assigns the syncer's answer to the readers' next passes (`assign`).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from atoll.learner.machine.shared_rows import REPEAT_NS
from atoll.protocol.file_messages import (
    PARTS,
    READ,
    FilesGranted,
    FilesRequest,
    LeaseRequest,
    Piece,
    PieceKey,
    Source,
    UnreadableFile,
)


class FeedId(NamedTuple):
    """Identifies one reader of one source. Ranks that share their batches have the same readers."""

    key: int
    """The learner's number for the source."""
    reader: int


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


@dataclass(slots=True)
class _News:
    """Everything that the next request must carry."""

    wants: list[tuple[FeedId, LeaseRequest]] = field(default_factory=list)
    read: dict[PieceKey, Piece] = field(default_factory=dict)
    returned: list[Piece] = field(default_factory=list)
    has_new_sources: bool = False

    def add_offset(self, piece: Piece, offset: int) -> Piece:
        """Report that a piece is read up to this offset. Returns the piece with that offset."""
        advanced = piece._replace(offset=offset)
        self.read[piece.source, piece.epoch, piece.file, piece.start] = advanced
        return advanced


class _OpenRequest(NamedTuple):
    message: FilesRequest
    feeds: list[FeedId]
    """The feed that has made each request in `message.wants`."""


class SharedFiles:
    """The leases of one learner's readers, in one session."""

    def __init__(self) -> None:
        self.fault: str | None = None
        """Why the syncer does not share the data with this learner."""
        self.is_surplus = False
        """Whether the newest lease belongs to an epoch after the run's last one."""
        self.unreadable: tuple[UnreadableFile, ...] = ()
        """The files that this learner cannot read. The next request reports any change."""
        self._sources: dict[int, _OpenSource] = {}
        self._feeds: dict[FeedId, _TrackedFeed] = {}
        self._news = _News()
        self._open_request: _OpenRequest | None = None
        self._answered_number = 0
        self._repeat_at_ns = 0
        self._unassigned: list[tuple[FeedId, tuple[Piece, ...]]] = []
        self._passes = 0.0
        self._reported_unreadable: tuple[UnreadableFile, ...] = ()
        self._failed_feeds: set[FeedId] = set()
        self._syncer_demands_wait = False

    @property
    def must_wait(self) -> bool:
        """Whether the learner must not train, because of unreadable files (R49)."""
        return self._syncer_demands_wait and bool(self.unreadable)

    def open(self, source: Source, epochs: Callable[[], int]) -> None:
        """Ask for the first leases of a source.

        Args:
            source: The source, as the syncer receives it.
            epochs: Returns the passes over the source after which the run ends; 0 if it does not end with them.
        """
        self._sources[source.key] = _OpenSource(source, epochs)
        self._news.has_new_sources = True
        feed_ids = [FeedId(source.key, reader) for reader in range(source.readers)]
        for feed_id in feed_ids:
            self._feeds[feed_id] = _TrackedFeed(FeedState(feed_id), is_asking=True)
        want = LeaseRequest(source.key, epochs=epochs())
        # In a run by epochs, each reader first gets a small trial lease, from which it measures its files.
        if want.epochs:
            self._news.wants += [(feed_id, want._replace(is_trial=True)) for feed_id in feed_ids]
        self._news.wants += [(feed_id, want) for feed_id in feed_ids]

    def close(self, key: int) -> None:
        """Give the unread pieces of a source back to the syncer."""
        closed = self._sources.pop(key, None)
        if closed is None:
            return
        for reader in range(closed.source.readers):
            feed = self._feeds.pop(FeedId(key, reader))
            for lease in feed.leases.values():
                self._news.returned += lease.values()
        self._news.wants = [(feed_id, want) for feed_id, want in self._news.wants if feed_id.key != key]
        self._news.has_new_sources = True

    def is_waiting(self, key: int) -> bool:
        """Return whether the syncer has yet to answer a reader of this source."""
        asking = [feed_id for feed_id, _ in self._news.wants]
        if self._open_request is not None:
            asking += self._open_request.feeds
        return self.fault is None and any(feed_id.key == key for feed_id in asking)

    def take_passes(self) -> float:
        """Return the data that was read since the last call, in passes over the source that weighs most."""
        passes = self._passes
        self._passes = 0.0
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
        feed.state = state
        feed.read_files += new_files
        self._record_offsets(feed)
        if feed.needs_request:
            feed.is_asking = True
            want = LeaseRequest(source.key, round(state.lead_files * PARTS), state.file_samples, epochs())
            self._news.wants.append((state.feed, want))

    def _record_offsets(self, feed: _TrackedFeed) -> None:
        """Mark the leases of earlier passes as read, and advance the pieces of the current pass."""
        current_pass = feed.state.started
        finished_passes = [number for number in feed.leases if number < current_pass]
        for number in finished_passes:
            for piece in feed.leases.pop(number).values():
                self._news.add_offset(piece, READ)
        pieces = feed.leases.get(current_pass, {})
        for index, offset in enumerate(feed.state.offsets):
            if index in pieces and offset > pieces[index].offset:
                pieces[index] = self._news.add_offset(pieces[index], offset)

    def _return_piece(self, feed: _TrackedFeed, failure: ReadFailure) -> None:
        """Give back the rest of a piece on which a reader has failed, so that another site can try it."""
        self._failed_feeds.add(feed.state.feed)
        piece = feed.leases.get(failure.pass_number, {}).pop(failure.piece, None)
        if piece is not None:
            self._news.add_offset(piece, failure.offset)
            self._news.returned.append(piece)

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
        granted = self._unassigned
        self._unassigned = []
        for feed_id, pieces in granted:
            feed = self._feeds.get(feed_id)
            if feed is None:
                self._news.returned += pieces
            elif keys is not None and feed_id.key not in keys:
                self._unassigned.append((feed_id, pieces))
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

    # ------------------------------------------------------------ the syncer

    def request(self, now_ns: int) -> FilesRequest | None:
        """Return a new request if there is news, or the unanswered one if it is due to be repeated."""
        if self.fault is not None:
            return None
        is_repeat_due = now_ns >= self._repeat_at_ns
        if self._open_request is None:
            is_poll_due = self.must_wait and is_repeat_due  # Another site may have read the files.
            if not self._has_news() and not is_poll_due:
                return None
            self._open_request = self._take_news()
        elif not is_repeat_due:
            return None
        self._repeat_at_ns = now_ns + REPEAT_NS
        return self._open_request.message

    def _has_news(self) -> bool:
        news = self._news
        return bool(news.wants or news.read or news.returned) or self.unreadable != self._reported_unreadable

    def _take_news(self) -> _OpenRequest:
        """Build the next request from everything that has not been sent yet."""
        news = self._news
        self._news = _News()
        message = FilesRequest(
            self._answered_number + 1,
            wants=tuple(want for _, want in news.wants),
            read=tuple(news.read.values()),
            returned=tuple(news.returned),
            unreadable=None if self.unreadable == self._reported_unreadable else self.unreadable,
            samples=sum(feed.state.samples for feed in self._feeds.values()),
            unleased_samples=sum(feed.state.unleased_samples for feed in self._feeds.values()),
        )
        if news.has_new_sources:
            message = self._with_sources(message)
        self._reported_unreadable = self.unreadable
        return _OpenRequest(message, [feed_id for feed_id, _ in news.wants])

    def _with_sources(self, message: FilesRequest) -> FilesRequest:
        sources = tuple(opened.source for opened in self._sources.values())
        return replace(message, sources=sources, unreadable=self.unreadable)

    def receive(self, answer: FilesGranted) -> None:
        """Process the syncer's answer to the open request. Any other answer is a duplicate."""
        request = self._open_request
        if request is None or answer.number != self._answered_number + 1:
            return
        if answer.needs_sources:
            self._news.has_new_sources = True
            if request.message.wants:
                self._repeat_with_sources(request)
                return
        else:
            # `must_wait` is valid only here. A syncer that needs the sources has restarted, and also lacks the list of
            # unreadable files.
            self._syncer_demands_wait = answer.must_wait
        self._answered_number = answer.number
        self._open_request = None
        self.fault = answer.fault or None
        self._unassigned += zip(request.feeds, answer.leases, strict=False)
        self._passes += answer.skipped_passes

    def _repeat_with_sources(self, request: _OpenRequest) -> None:
        """Ask a restarted syncer again at once, for the feeds that are still open."""
        pairs = zip(request.feeds, request.message.wants, strict=True)
        kept = [(feed_id, want) for feed_id, want in pairs if feed_id in self._feeds]
        message = replace(request.message, wants=tuple(want for _, want in kept))
        self._open_request = _OpenRequest(self._with_sources(message), [feed_id for feed_id, _ in kept])
        self._repeat_at_ns = 0
        self._reported_unreadable = self.unreadable
