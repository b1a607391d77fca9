"""Requests leases for all readers of a learner, and reports their offsets (R48). It runs on the first rank."""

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
    Piece,
    PieceKey,
    Source,
    UnreadableFile,
    Want,
)


class FeedId(NamedTuple):
    """One reader's feed from one source. Ranks that share their batches have the same ones."""

    key: int
    reader: int


class ReadFailure(NamedTuple):
    """A reader has failed on the file with this index, after `offset` samples.

    number: that of its pass. piece: the index in the lease of this pass, if it has one.
    """

    number: int
    piece: int
    file: int
    offset: int


class FeedState(NamedTuple):
    """What a rank reports about a feed; learner/data/feed.py explains the fields.

    lead_files: the data that the reader uses while a request is on its way; 0 if that is unknown.
    failures: those since its last report.
    """

    feed: FeedId
    started: int = 0
    wanted: int = 0
    offsets: tuple[int, ...] = ()
    read_files: float = 0.0
    file_samples: int = 0
    lead_files: float = 0.0
    samples: int = 0
    unleased_samples: int = 0
    failures: tuple[ReadFailure, ...] = ()


class Assignment(NamedTuple):
    """The lease for one pass of a reader. is_surplus: it lies beyond the run's last epoch."""

    feed: FeedId
    number: int
    pieces: tuple[Piece, ...]
    is_surplus: bool


@dataclass(slots=True)
class _Feed:
    state: FeedState
    leases: dict[int, dict[int, Piece]] = field(default_factory=dict)
    """Unfinished leases by their pass, with each piece by its index."""
    is_asking: bool = False
    read_files: float = 0.0
    failures: dict[int, list[ReadFailure]] = field(default_factory=dict)
    """For each rank that has this feed: its failures since the last step boundary."""


class _Stream(NamedTuple):
    source: Source
    epochs: Callable[[], int]


class SharedFiles:
    """The leases of one learner's readers, in one session."""

    def __init__(self) -> None:
        self.fault = ""
        """Reason why the syncer does not share the data with this learner; empty if it does."""
        self.is_surplus = False
        """Whether the newest lease lies beyond the run's last epoch."""
        self._streams: dict[int, _Stream] = {}
        self._feeds: dict[FeedId, _Feed] = {}
        self._wants: list[tuple[FeedId, Want]] = []
        self._granted: list[tuple[FeedId, tuple[Piece, ...]]] = []
        self._read: dict[PieceKey, Piece] = {}
        self._returned: list[Piece] = []
        self._asked: tuple[FilesRequest, list[FeedId]] | None = None
        self._number = self._repeat_ns = 0
        self._introduces = False
        self._passes = 0.0
        self.unreadable: tuple[UnreadableFile, ...] = ()
        """The files that this learner cannot read. The next request reports any change."""
        self._reported_unreadable: tuple[UnreadableFile, ...] = ()
        self._failed: set[FeedId] = set()
        self._is_told_to_wait = False

    @property
    def must_wait(self) -> bool:
        """Whether the learner must not train, because of unreadable files (R49)."""
        return self._is_told_to_wait and bool(self.unreadable)

    def open(self, source: Source, epochs: Callable[[], int]) -> None:
        """Ask for the first leases of a source.

        epochs: returns the passes over it after which the run ends, or 0.
        """
        self._streams[source.key] = _Stream(source, epochs)
        self._introduces = True
        feeds = [FeedId(source.key, reader) for reader in range(source.readers)]
        self._feeds |= {feed: _Feed(FeedState(feed), is_asking=True) for feed in feeds}
        want = Want(source.key, epochs=epochs())
        if want.epochs:
            self._wants += [(feed, want._replace(is_trial=True)) for feed in feeds]
        self._wants += [(feed, want) for feed in feeds]

    def close(self, key: int) -> None:
        """Return the unread pieces of a source."""
        if (stream := self._streams.pop(key, None)) is None:
            return
        for reader in range(stream.source.readers):
            for lease in self._feeds.pop(FeedId(key, reader)).leases.values():
                self._returned += lease.values()
        self._wants = [each for each in self._wants if each[0].key != key]
        self._introduces = True

    def is_waiting(self, key: int) -> bool:
        """Return whether the syncer has yet to answer a reader of this source."""
        asking = [feed for feed, _ in self._wants] + (self._asked[1] if self._asked else [])
        return any(feed.key == key for feed in asking) and not self.fault

    def take_passes(self) -> float:
        """Return the data that was read since the last call, in passes over the source that weighs most."""
        passes = self._passes
        self._passes = 0.0
        return passes

    # ------------------------------------------------------------ readers

    def update(self, states: Iterable[FeedState], rank: int) -> None:
        """Process the news of a rank."""
        main = max(self._streams, key=lambda key: self._streams[key].source.weight, default=None)
        for state in states:
            feed = self._feeds.get(state.feed)
            if feed is None:
                continue
            feed.failures.setdefault(rank, []).extend(state.failures)
            for failure in state.failures:
                self._return_piece(feed, failure)
            if state.started < feed.state.started:
                continue
            stream = self._streams[state.feed.key]
            new_files = max(0.0, state.read_files - feed.read_files)
            self._passes += new_files / stream.source.files * (state.feed.key == main)
            feed.state = state
            feed.read_files = feed.read_files + new_files
            self._mark(feed)
            if state.wanted == state.started >= max(feed.leases, default=1) and not feed.is_asking:
                feed.is_asking = True
                want = Want(state.feed.key, round(state.lead_files * PARTS), state.file_samples, stream.epochs())
                self._wants.append((state.feed, want))

    def _return_piece(self, feed: _Feed, failure: ReadFailure) -> None:
        """Return the rest of a piece on which a reader has failed, so that another site can try it."""
        self._failed.add(feed.state.feed)
        piece = feed.leases.get(failure.number, {}).pop(failure.piece, None)
        if piece is not None:
            self._read[piece[:4]] = piece._replace(offset=failure.offset)
            self._returned.append(piece)

    def take_failures(self) -> dict[FeedId, list[list[ReadFailure]]]:
        """Return the feeds with new failures. Each has one list for every rank that shares the feed."""
        found = {}
        for name in sorted(self._failed):
            if name in self._feeds:
                feed = self._feeds[name]
                found[name] = [sorted(failures) for failures in feed.failures.values()]
                feed.failures = {rank: [] for rank in feed.failures}
        self._failed.clear()
        return found

    def _mark(self, feed: _Feed) -> None:
        started = feed.state.started
        offsets = feed.state.offsets
        for number in [number for number in feed.leases if number < started]:
            self._read |= {piece[:4]: piece._replace(offset=READ) for piece in feed.leases.pop(number).values()}
        pieces = feed.leases.get(started, {})
        for index, offset in enumerate(offsets):
            piece = pieces.get(index)
            if piece is not None and offset > piece.offset:
                self._read[piece[:4]] = pieces[index] = piece._replace(offset=offset)

    def assign(self, keys: Container[int] | None = None) -> list[Assignment]:
        """Give the granted leases of these sources, or of all, to their readers. All of them must be held."""
        found = []
        granted = self._granted
        self._granted = []
        for name, pieces in granted:
            if (feed := self._feeds.get(name)) is None:
                self._returned += pieces
            elif keys is not None and name.key not in keys:
                self._granted.append((name, pieces))
            elif pieces:
                number = max([feed.state.started, *feed.leases]) + 1
                epochs = self._streams[name.key].epochs()
                feed.leases[number] = dict(enumerate(pieces))
                feed.is_asking = False
                found.append(Assignment(name, number, pieces, 0 < epochs <= pieces[0].epoch))
                self.is_surplus = found[-1].is_surplus if epochs else self.is_surplus
            else:
                feed.is_asking = False
        return found

    # ------------------------------------------------------------ the syncer

    def request(self, now_ns: int) -> FilesRequest | None:
        """Return a request if it is time for one."""
        if self.fault or (self._asked is not None and now_ns < self._repeat_ns):
            return None
        if self._asked is None:
            has_news = self._wants or self._read or self._returned or self.unreadable != self._reported_unreadable
            is_poll_due = self.must_wait and now_ns >= self._repeat_ns  # Another site may have read the files.
            if not has_news and not is_poll_due:
                return None
            self._asked = self._next_request(), [feed for feed, _ in self._wants]
            self._reported_unreadable = self.unreadable
            self._wants = []
            self._read = {}
            self._returned = []
            self._introduces = False
        self._repeat_ns = now_ns + REPEAT_NS
        return self._asked[0]

    def _next_request(self) -> FilesRequest:
        request = FilesRequest(
            self._number + 1,
            wants=tuple(want for _, want in self._wants),
            read=tuple(self._read.values()),
            returned=tuple(self._returned),
            unreadable=None if self.unreadable == self._reported_unreadable else self.unreadable,
            samples=sum(feed.state.samples for feed in self._feeds.values()),
            unleased_samples=sum(feed.state.unleased_samples for feed in self._feeds.values()),
        )
        return self._with_sources(request) if self._introduces else request

    def _with_sources(self, request: FilesRequest) -> FilesRequest:
        sources = tuple(stream.source for stream in self._streams.values())
        return replace(request, sources=sources, unreadable=self.unreadable)

    def granted(self, message: FilesGranted) -> None:
        """Process an answer."""
        if self._asked is None or message.number != self._number + 1:
            return
        request, feeds = self._asked
        self._introduces |= message.needs_sources
        if message.needs_sources and request.wants:
            kept = [(feed, want) for feed, want in zip(feeds, request.wants, strict=True) if feed in self._feeds]
            request = self._with_sources(replace(request, wants=tuple(want for _, want in kept)))
            self._asked = (request, [feed for feed, _ in kept])
            self._repeat_ns = 0
            self._reported_unreadable = self.unreadable
            return
        self._number = message.number
        self._asked = None
        self.fault = message.fault
        self._granted += zip(feeds, message.leases, strict=False)
        self._passes += message.skipped_passes
        if not message.needs_sources:  # A restarted syncer lacks the list of unreadable files too.
            self._is_told_to_wait = message.must_wait
