"""Requests leases for all readers of a learner, and reports their offsets (R48). It runs on the first rank."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from atoll.learner.machine.shared_rows import REPEAT_NS
from atoll.protocol.file_messages import (
    NAME_BYTES,
    PARTS,
    READ,
    FilesGranted,
    FilesRequest,
    Piece,
    PieceKey,
    Source,
    Want,
)

LEASES_MIN = 32
"""Leases per reader and epoch in a small source. More cost more reading, and fewer leave none for late joiners."""
FIRST_LEASES = 384
"""The same for the first lease, if the run counts epochs. It shows how many samples a file has."""
LEASE_LEADS_MAX = 256
"""Longest lease of small files, as a multiple of the lead."""
WIDTH_SITES = 8
"""A reader gets as many files as its source reads at once if there are enough for this many such learners."""
PIECES_MIXED = 4
"""Files in a lease that is smaller than that."""


class FeedId(NamedTuple):
    """One reader's feed from one source. Ranks that share their batches have the same ones."""

    key: int
    reader: int


class FeedState(NamedTuple):
    """What a rank reports about a feed; learner/data/feed.py explains the fields.

    lead_files: the data that the reader uses while a request is on its way; 0 if that is unknown.
    """

    feed: FeedId
    started: int = 0
    wanted: int = 0
    offsets: tuple[int, ...] = ()
    read_files: float = 0.0
    file_samples: int = 0
    lead_files: float = 0.0


class Assignment(NamedTuple):
    """The lease for one pass of a reader. is_surplus: it lies beyond the run's last epoch."""

    feed: FeedId
    number: int
    pieces: tuple[Piece, ...]
    is_surplus: bool


@dataclass(slots=True)
class _Feed:
    state: FeedState
    leases: dict[int, tuple[Piece, ...]] = field(default_factory=dict)
    """Unfinished leases by their pass."""
    is_asking: bool = False
    read_files: float = 0.0


class _Stream(NamedTuple):
    source: Source
    width: int
    epochs: Callable[[], int]

    @property
    def files(self) -> int:
        return len(self.source.names) // NAME_BYTES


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

    def open(self, source: Source, width: int, epochs: Callable[[], int]) -> None:
        """Ask for the first leases of a source.

        width: files that it reads at once. epochs: returns the passes over it after which the run ends, or 0.
        """
        self._streams[source.key] = stream = _Stream(source, width, epochs)
        self._introduces = True
        feeds = [FeedId(source.key, reader) for reader in range(source.readers)]
        self._feeds |= {feed: _Feed(FeedState(feed), is_asking=True) for feed in feeds}
        usual = _want(stream, FeedState(feeds[0]))
        first = usual._replace(wanted=min(PARTS, stream.files * PARTS // (FIRST_LEASES * source.readers)))
        self._wants += [(feed, want) for want in ([first, usual] if epochs() else [usual]) for feed in feeds]

    def close(self, key: int) -> None:
        """Return the unread pieces of a source."""
        if (stream := self._streams.pop(key, None)) is None:
            return
        for reader in range(stream.source.readers):
            self._returned += (each for lease in self._feeds.pop(FeedId(key, reader)).leases.values() for each in lease)
        self._wants, self._introduces = [each for each in self._wants if each[0].key != key], True

    def is_waiting(self, key: int) -> bool:
        """Return whether the syncer has yet to answer a reader of this source."""
        asking = [feed for feed, _ in self._wants] + (self._asked[1] if self._asked else [])
        return any(feed.key == key for feed in asking) and not self.fault

    def take_passes(self) -> float:
        """Return the data that was read since the last call, in passes over the source that weighs most."""
        passes, self._passes = self._passes, 0.0
        return passes

    # ------------------------------------------------------------ readers

    def update(self, states: Iterable[FeedState]) -> None:
        """Process the news of a rank."""
        main = max(self._streams, key=lambda key: self._streams[key].source.weight, default=None)
        for state in states:
            if (feed := self._feeds.get(state.feed)) is None or state.started < feed.state.started:
                continue
            stream, new_files = self._streams[state.feed.key], max(0.0, state.read_files - feed.read_files)
            self._passes += new_files / stream.files * (state.feed.key == main)
            feed.state, feed.read_files = state, feed.read_files + new_files
            self._mark(feed)
            if state.wanted == state.started >= max(feed.leases, default=1) and not feed.is_asking:
                feed.is_asking = True
                self._wants.append((state.feed, _want(stream, state)))

    def _mark(self, feed: _Feed) -> None:
        started, offsets = feed.state.started, feed.state.offsets
        for number in [number for number in feed.leases if number < started]:
            self._read |= {piece[:4]: piece._replace(offset=READ) for piece in feed.leases.pop(number)}
        if offsets and started in feed.leases:
            pieces = list(feed.leases[started])
            for index, (piece, offset) in enumerate(zip(pieces, offsets, strict=False)):
                if offset > piece.offset:
                    self._read[piece[:4]] = pieces[index] = piece._replace(offset=offset)
            feed.leases[started] = tuple(pieces)

    def assign(self, keys: Container[int] | None = None) -> list[Assignment]:
        """Give the granted leases of these sources, or of all, to their readers. All of them must be held."""
        found, granted, self._granted = [], self._granted, []
        for name, pieces in granted:
            if (feed := self._feeds.get(name)) is None:
                self._returned += pieces
            elif keys is not None and name.key not in keys:
                self._granted.append((name, pieces))
            elif pieces:
                number, epochs = max([feed.state.started, *feed.leases]) + 1, self._streams[name.key].epochs()
                feed.leases[number], feed.is_asking = pieces, False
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
            if not (self._wants or self._read or self._returned):
                return None
            wants, read = tuple(want for _, want in self._wants), tuple(self._read.values())
            sources = self._sources() if self._introduces else ()
            request = FilesRequest(self._number + 1, wants, read, tuple(self._returned), sources)
            self._asked = request, [feed for feed, _ in self._wants]
            self._wants, self._read, self._returned, self._introduces = [], {}, [], False
        self._repeat_ns = now_ns + REPEAT_NS
        return self._asked[0]

    def _sources(self) -> tuple[Source, ...]:
        return tuple(stream.source for stream in self._streams.values())

    def granted(self, message: FilesGranted) -> None:
        """Process an answer."""
        if self._asked is None or message.number != self._number + 1:
            return
        request, feeds = self._asked
        self._introduces |= message.needs_sources
        if message.needs_sources and request.wants:
            kept = [(feed, want) for feed, want in zip(feeds, request.wants, strict=True) if feed in self._feeds]
            request = replace(request, wants=tuple(want for _, want in kept), sources=self._sources())
            self._asked, self._repeat_ns = (request, [feed for feed, _ in kept]), 0
            return
        self._number, self._asked, self.fault = message.number, None, message.fault
        self._granted += zip(feeds, message.leases, strict=False)


def _want(stream: _Stream, state: FeedState) -> Want:
    """Size a reader's next lease. The syncer makes it smaller if little of the epoch is left."""
    own_files, lead, piece_max = stream.files / stream.source.readers, state.lead_files, PARTS
    if epochs := stream.epochs():  # progress depends on finished leases, so they must be short
        files = 1 if LEASES_MIN / 2 <= own_files < LEASES_MIN else own_files / LEASES_MIN
        if stream.width > 1 and files < (pieces := min(PIECES_MIXED, stream.files)):
            piece_max = min(PARTS, round(max(files, 2 * lead) * PARTS / pieces) + 1)
    else:
        least = max(min(stream.width, own_files / WIDTH_SITES), 1 if own_files >= 2 else own_files / 4)
        files = max(least, min(own_files / LEASES_MIN, LEASE_LEADS_MAX * lead))
    sizes = round(max(files, 2 * lead) * PARTS), round(lead * PARTS)
    return Want(stream.source.key, *sizes, piece_max, state.file_samples, epochs)
