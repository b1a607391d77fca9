"""Collects the needs and the progress of a learner's readers into one request at a time (R16)."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from atoll.protocol.config import SECOND_NS
from atoll.protocol.data_messages import (
    PIECES_MAX,
    WINDOWS_MAX,
    DataGranted,
    DataRequest,
    Fingerprint,
    LeaseRequest,
    Piece,
    PieceKey,
    Source,
    StreamWindow,
    UnreadableFile,
)

REPEAT_NS = 5 * SECOND_NS
"""Time after which a request without an answer is sent again."""
UNREACHABLE_NS = 5 * SECOND_NS
"""Time without an answer after which the syncer counts as unreachable. Readers wait at most this long in an outage."""
FIRST_KEY = 0
"""The number of the first source that a script opens."""


class FeedId(NamedTuple):
    """Identifies one reader of one source. Ranks that share their batches have the same readers."""

    key: int
    """The learner's number for the source."""
    reader: int = 0


class Grant(NamedTuple):
    """The lease that one reader has received."""

    feed: FeedId
    pieces: tuple[Piece, ...]


@dataclass(slots=True)
class _PendingRequest:
    """Everything that the next request must carry."""

    wants: list[tuple[FeedId, LeaseRequest]] = field(default_factory=list)
    read: dict[PieceKey, Piece] = field(default_factory=dict)
    returned: list[Piece] = field(default_factory=list)
    windows: list[StreamWindow] = field(default_factory=list)
    has_new_sources: bool = False
    are_offsets_due: bool = False


class _OpenRequest(NamedTuple):
    message: DataRequest
    feeds: list[FeedId]
    """The feed that has made each request in `message.wants`."""


class LeaseRequests:
    """The requests of one session. Only the learner's first rank has them."""

    def __init__(self) -> None:
        self.sources: dict[int, Source] = {}
        """The sources that the learner reads, by their keys."""
        self.is_private = False
        self.fault: str | None = None
        """Why the syncer does not share the data with this learner."""
        self.awaits_owner = False
        """Whether the run's owner can end that fault."""
        self.unreadable: tuple[UnreadableFile, ...] = ()
        """The files that this learner cannot read. The next request reports any change."""
        self.skipped_passes = 0.0
        """Share of an epoch that the run has skipped, because its files are unreadable."""
        self.samples = 0
        """Samples that the readers have read."""
        self.unleased_samples = 0
        """Samples that the readers have read without a lease."""
        self._pending = _PendingRequest()
        self._open_request: _OpenRequest | None = None
        self._unanswered_since_ns: int | None = None
        self._answered_number = 0
        self._repeat_at_ns = 0
        self._reported_unreadable: tuple[UnreadableFile, ...] = ()
        self._syncer_demands_wait = False

    @property
    def must_wait(self) -> bool:
        """Whether the learner must not train, because of unreadable files (R49)."""
        return self._syncer_demands_wait and bool(self.unreadable)

    # ------------------------------------------------------------ readers

    def open(self, source: Source) -> None:
        """List a source in the next request."""
        self.sources[source.key] = source
        self._pending.has_new_sources = True

    def close(self, key: int) -> None:
        """Forget a source. Leases that still arrive for it are given back."""
        del self.sources[key]
        self._pending.wants = [(feed_id, want) for feed_id, want in self._pending.wants if feed_id.key != key]
        self._pending.has_new_sources = True

    def ask(self, feed_id: FeedId, want: LeaseRequest) -> None:
        """Ask for a reader's next lease."""
        self._pending.wants.append((feed_id, want))

    def add_window(self, key: int, first_batch: int, fingerprint: Fingerprint) -> None:
        """Let the next request carry the fingerprint of some batches of a stream."""
        self._pending.windows.append(StreamWindow(key, first_batch, fingerprint))

    def is_asking(self, key: int) -> bool:
        """Return whether the syncer has yet to answer a reader of this source."""
        asking = [feed_id for feed_id, _ in self._pending.wants]
        if self._open_request is not None:
            asking += self._open_request.feeds
        return self.fault is None and any(feed_id.key == key for feed_id in asking)

    def add_offset(self, piece: Piece, offset: int) -> Piece:
        """Record for the next request that a piece is read up to this offset. Returns the piece with that offset."""
        advanced = piece._replace(offset=offset)
        self._pending.read[piece.key] = advanced
        return advanced

    def send_offsets(self) -> None:
        """Make a request for the new offsets, even if no reader needs a lease."""
        if self._pending.read:
            self._pending.are_offsets_due = True

    def give_back(self, pieces: Iterable[Piece]) -> None:
        """Let other learners read the rest of these pieces."""
        self._pending.returned += pieces

    def count_samples(self, samples: int, unleased_samples: int) -> None:
        """Add to `samples` and `unleased_samples`."""
        self.samples += samples
        self.unleased_samples += unleased_samples

    # ------------------------------------------------------------ the syncer

    def unconfirmed_offsets(self) -> tuple[Piece, ...]:
        """Return the pieces whose newest offsets the syncer may lack, for the session's last message."""
        sent = () if self._open_request is None else self._open_request.message.read
        pieces = {piece.key: piece for piece in sent} | self._pending.read
        return tuple(pieces.values())[:PIECES_MAX]

    def request(self, now_ns: int) -> DataRequest | None:
        """Return a new request if there is news, or the unanswered one if it is due to be repeated."""
        if self.fault is not None:
            return None
        is_repeat_due = now_ns >= self._repeat_at_ns
        if self._open_request is None:
            is_poll_due = self.must_wait and is_repeat_due  # Another site may have read the files.
            if not self._has_news() and not is_poll_due:
                return None
            self._open_request = self._take_pending()
        elif not is_repeat_due:
            return None
        self._repeat_at_ns = now_ns + REPEAT_NS
        if self._unanswered_since_ns is None:
            self._unanswered_since_ns = now_ns
        return self._open_request.message

    def is_unreachable(self, now_ns: int) -> bool:
        """Return whether waiting for a lease is useless, because the syncer is silent or has refused the data."""
        if self.fault is not None:
            return True
        since_ns = self._unanswered_since_ns
        return since_ns is not None and now_ns >= since_ns + UNREACHABLE_NS

    def repeat_at_once(self) -> None:
        """Send the unanswered request again without delay, because a broken connection may have lost it."""
        self._repeat_at_ns = 0
        self._unanswered_since_ns = None

    def _has_news(self) -> bool:
        pending = self._pending
        return (
            bool(pending.wants or pending.are_offsets_due or pending.returned or pending.windows)
            or self.unreadable != self._reported_unreadable
        )

    def _take_pending(self) -> _OpenRequest:
        """Build the next request from everything that has not been sent yet."""
        pending = self._pending
        self._pending = _PendingRequest()
        message = DataRequest(
            self._answered_number + 1,
            wants=tuple(want for _, want in pending.wants),
            read=tuple(pending.read.values()),
            returned=tuple(pending.returned),
            unreadable=None if self.unreadable == self._reported_unreadable else self.unreadable,
            samples=self.samples,
            unleased_samples=self.unleased_samples,
            windows=tuple(pending.windows[-WINDOWS_MAX:]),
            is_private=self.is_private,
        )
        if pending.has_new_sources:
            message = self._with_sources(message)
        self._reported_unreadable = self.unreadable
        return _OpenRequest(message, [feed_id for feed_id, _ in pending.wants])

    def _with_sources(self, message: DataRequest) -> DataRequest:
        return replace(message, sources=tuple(self.sources.values()), unreadable=self.unreadable)

    def receive(self, answer: DataGranted) -> list[Grant]:
        """Return the leases in the syncer's answer to the open request. Any other answer is a duplicate."""
        request = self._open_request
        if request is None or answer.number != self._answered_number + 1:
            return []
        self._unanswered_since_ns = None
        if answer.needs_sources:
            self._pending.has_new_sources = True
            if request.message.wants:
                self._repeat_with_sources(request)
                return []
        else:
            # `must_wait` is valid only here. A syncer that needs the sources has restarted, and also lacks the list of
            # unreadable files.
            self._syncer_demands_wait = answer.must_wait
        self._answered_number = answer.number
        self._open_request = None
        self.fault = answer.fault or None
        self.awaits_owner = answer.awaits_owner
        self.skipped_passes += answer.skipped_passes
        grants = []
        for feed_id, pieces in zip(request.feeds, answer.leases, strict=False):
            if feed_id.key in self.sources:
                grants.append(Grant(feed_id, pieces))
            else:
                self.give_back(pieces)
        return grants

    def _repeat_with_sources(self, request: _OpenRequest) -> None:
        """Ask a restarted syncer again at once, for the sources that are still open."""
        pairs = zip(request.feeds, request.message.wants, strict=True)
        kept = [(feed_id, want) for feed_id, want in pairs if feed_id.key in self.sources]
        message = replace(request.message, wants=tuple(want for _, want in kept))
        self._open_request = _OpenRequest(self._with_sources(message), [feed_id for feed_id, _ in kept])
        self._repeat_at_ns = 0
        self._reported_unreadable = self.unreadable
