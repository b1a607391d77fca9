"""The rows of the shared data set that this learner reads (R16).

The syncer leases ranges of *positions* in the run's shuffled order. A learner joins its leases into one stream, and an
*index* counts rows of that stream from 0. With the leases 100-103 and 500-502, index 3 has position 500.

The sampler draws from the stream ahead of the training loop, because data loaders prefetch. Only what the loop has
received counts as read. Rank 0 decides each `RowUpdate`, and all ranks apply them in the same order.
"""

from collections import deque
from typing import NamedTuple

import msgspec

from atoll.common.state_machine import Average
from atoll.learner.machine.lease_requests import FIRST_KEY, FeedId, LeaseRequests
from atoll.protocol.config import SECOND_NS
from atoll.protocol.data_messages import GOLDEN, DataSet, Growth, LeaseRequest, Piece, Source

LEASE_NS = 60 * SECOND_NS
"""Target training time per lease, if the epoch has enough rows left."""
LEASE_MIN_NS = SECOND_NS // 2
"""Minimum training time per lease."""
AVERAGE_RATE = 0.1
FIRST_ROWS = 1024
FIRST_BATCHES = 16
"""Sizes of a lease from a data set and from a stream, while the learner's speed is unknown."""


class RowLease(msgspec.Struct, frozen=True, tag=True):
    """Appends a lease to the stream."""

    key: int
    """The learner's number for the data set."""
    pieces: tuple[Piece, ...]
    growth: tuple[Growth, ...] = ()


class NoLease(msgspec.Struct, frozen=True, tag=True):
    """Appends rows without a lease, because the syncer is unreachable."""

    key: int
    rows: int


class NewSession(msgspec.Struct, frozen=True, tag=True):
    """Ends the leases of a session at this index of the stream."""

    stop_index: int


RowUpdate = RowLease | NoLease | NewSession


class RowSegment(NamedTuple):
    """Consecutive positions in the stream."""

    positions: range
    piece: Piece | None = None
    """Their piece of a lease. Without one, another learner may read these rows too."""


class _LoaderPace:
    """Infers how fast the training loop uses rows, and how many its loader prefetches, from the sampler's draws.

    A loader draws as many rows per step as the loop receives, and more before the first step. So if it has drawn 96
    rows at the first step and 128 at the second, a step takes 32 rows and 64 are prefetched.
    """

    def __init__(self) -> None:
        self.drawn = 0
        """Index after the newest row that had been drawn at the last step."""
        self.prefetched: int | None = None
        """None until the second step of a pass."""
        self.rows_per_step = 1
        self.row_ns = Average(AVERAGE_RATE)
        self._pass_start = 0
        self._last_step_ns = 0

    def begin_pass(self, index: int, prefetched: int | None) -> None:
        """Start a pass over the loader at this index."""
        self._pass_start = index
        self.drawn = index
        self.prefetched = prefetched

    def record_step(self, drawn: int, now_ns: int) -> None:
        """Record a step for which the sampler has drawn new rows."""
        drawn_in_earlier_steps = self.drawn - self._pass_start
        self.rows_per_step = drawn - self.drawn
        if drawn_in_earlier_steps > 0:
            self.row_ns.add((now_ns - self._last_step_ns) / self.rows_per_step)
            if self.prefetched is None:
                self.prefetched = max(0, drawn_in_earlier_steps - self.rows_per_step)
        self.drawn = drawn
        self._last_step_ns = now_ns


class SharedRows:
    """The stream of one learner, over all its sessions."""

    def __init__(self, requests: LeaseRequests | None = None) -> None:
        self.requests = requests
        """The requests of the current session; None on all ranks but the first."""
        self.dataset: DataSet | None = None
        self.key = -1
        """The learner's number for the data set."""
        self.switches = 0
        """How often the script has switched to other data."""
        self.growth: tuple[Growth, ...] = ()
        """The points at which the data set has grown during the run, which change its shuffled order."""
        self.first_rows = FIRST_ROWS
        self.received = 0
        """Number of rows that the training loop has received, which is also the index of the next one."""
        self.drawn = 0
        """Index after the newest row that the sampler has drawn, counted over all ranks."""
        self.required = 0
        """Index before which a sampler needs rows now."""
        self.stop = 0
        """Index after the last row of the stream."""
        self.sessions = 0
        """How often a new session has replaced the undrawn part of the stream."""
        self._pace = _LoaderPace()
        self._segments: deque[RowSegment] = deque()
        """The stream from index `received` on."""
        self._passed_position = 0
        """Position after the newest leased row that the loop has received."""
        self._newest_lease_rows = 0
        self._newest_position: int | None = None
        """The start of the newest leased piece."""
        self._unleased_position: int | None = None
        """Position at which reading without a lease continues."""

    @property
    def length(self) -> int:
        """Length of the data set; 0 if this learner does not share one."""
        return 0 if self.dataset is None else self.dataset.rows

    @property
    def _is_forward_only(self) -> bool:
        """Whether the rows are the batches of an iterator."""
        return self.dataset is not None and self.dataset.layout is not None

    # ------------------------------------------------------------ the sampler

    def open(self, key: int, dataset: DataSet, first_row: int = 0) -> None:
        """Begin a data set, on all ranks at the same step. The unread rows of an earlier one go to other learners."""
        if self.requests is not None and self.key in self.requests.sources:
            self.requests.give_back(piece for _, piece in self._segments if piece is not None)
            self.requests.close(self.key)
        if self.dataset is not None:
            self.switches += 1
        self.key = key
        self.dataset = dataset
        self.first_rows = FIRST_BATCHES if self._is_forward_only else FIRST_ROWS
        self.growth = ()
        self._cut_at(self.received)
        self.drawn = self.received
        self._pace = _LoaderPace()  # A row may now be a whole batch, so the old speed would inflate the leases.
        self._pace.drawn = self.received
        self._passed_position = first_row
        self._newest_position = None
        self._unleased_position = None

    def require(self, stop_index: int) -> None:
        """Record that a sampler cannot go on without the rows before this index."""
        self.required = max(self.required, stop_index)

    @property
    def is_starving(self) -> bool:
        """Whether a sampler waits for rows."""
        return self.required > self.stop

    def segment_from(self, index: int) -> RowSegment:
        """Return the positions from `index` on, as far as they are consecutive."""
        offset = index - self.received
        for segment in self._segments:
            if offset < len(segment.positions):
                return RowSegment(segment.positions[offset:], segment.piece)
            offset -= len(segment.positions)
        raise AssertionError(f"row {index} is not in the stream")

    def without_lease(self) -> NoLease:
        """Return enough rows for a starving sampler. A long queue of its loader fills in a few such calls."""
        prefetched_rows = self.stop - self.received
        return NoLease(self.key, max(self.required - self.stop, self._pace.rows_per_step, prefetched_rows))

    def _extend_without_lease(self, count: int) -> None:
        if self._unleased_position is None:
            self._unleased_position = self._distant_position()
        self._append(RowSegment(range(self._unleased_position, self._unleased_position + count)))
        self._unleased_position += count

    def _distant_position(self) -> int:
        """Return a position in the later half of the rest of the epoch, which the run reaches last.

        It is derived from the newest lease, so that learners that are offline together choose different ones.
        """
        newest = self._newest_position or 0
        rest = self.length - newest % self.length
        return newest + int(rest * (1 + newest * GOLDEN % 1) / 2)

    def _append(self, segment: RowSegment) -> None:
        self._segments.append(segment)
        self.stop += len(segment.positions)

    def begin_pass(self) -> int:
        """Return the index at which a new pass over the loader begins. The loader has dropped its prefetched rows."""
        if self._pace.prefetched is None:
            # The last pass was too short to measure. All its rows count as read, or each such pass would repeat them.
            self._count_as_read(self._pace.drawn)
        self._pace.begin_pass(self.received, prefetched=0 if self._is_forward_only else None)
        self.drawn = self.received
        return self.received

    # ------------------------------------------------------------ the training loop

    def record_step(self, now_ns: int) -> None:
        """Count the rows that the loop has received in a step."""
        if self.drawn == self._pace.drawn:
            return
        self._pace.record_step(self.drawn, now_ns)
        if self._pace.prefetched is not None:
            self._count_as_read(self.drawn - self._pace.prefetched)

    def _count_as_read(self, stop_index: int) -> None:
        """Remove the rows before `stop_index` from the stream, and record them for the next request."""
        while self.received < min(stop_index, self.stop):
            positions, piece = self._segments.popleft()
            count = min(stop_index - self.received, len(positions))
            unread = positions[count:]
            if unread:
                self._segments.appendleft(RowSegment(unread, piece))
            self.received += count
            if piece is not None:
                self._passed_position = positions.start + count
            if self.requests is not None:
                self.requests.count_samples(count, count if piece is None else 0)
            if self.requests is not None and piece is not None:
                self.requests.add_offset(piece, piece.stop - len(unread))

    # ------------------------------------------------------------ leases

    def ask_if_low(self) -> None:
        """Ask for a lease once half of the newest one is drawn, or less than a minimal lease is left."""
        requests = self.requests
        if requests is None or self.dataset is None or requests.is_asking(self.key):
            return
        if self.key not in requests.sources:
            requests.open(Source.of_dataset(self.key, self.dataset._replace(is_first=self.key == FIRST_KEY)))
        wanted_rows, min_rows = self._lease_size()
        is_low = self._undrawn_rows() < max(self._newest_lease_rows // 2, min_rows)
        if is_low or self.is_starving:
            want = LeaseRequest(self.key, lead_parts=min_rows, wanted_rows=wanted_rows, first_row=self._first_row())
            requests.ask(FeedId(self.key), want)

    def _first_row(self) -> int:
        """Return the lowest position that the learner can still read after its present leases."""
        if not self._is_forward_only:
            return 0
        leased_stops = [positions.stop for positions, piece in self._segments if piece is not None]
        return max([self._passed_position, *leased_stops])

    def _undrawn_rows(self) -> int:
        """Return the number of leased rows that the sampler has not drawn yet."""
        undrawn = 0
        stop_index = self.received
        for positions, piece in self._segments:
            stop_index += len(positions)
            if piece is not None:
                undrawn += min(len(positions), max(0, stop_index - self._pace.drawn))
        return undrawn

    def _lease_size(self) -> tuple[int, int]:
        """Return the wanted and the smallest number of rows for a lease."""
        pace = self._pace
        held_rows = self.required - self.received  # While a loader fills its queue, each lease doubles this.
        if pace.row_ns.value is None:
            min_rows = max(pace.rows_per_step, held_rows)
            return max(self.first_rows, min_rows), min_rows
        row_ns = max(pace.row_ns.value, 1)
        rows_until_answer = 2 * pace.rows_per_step + (pace.prefetched or 0)
        min_rows = max(rows_until_answer, held_rows, int(LEASE_MIN_NS / row_ns))
        return max(min_rows, int(LEASE_NS / row_ns)), min_rows

    def apply(self, update: RowUpdate) -> None:
        """Change the stream. A rank without a loader ignores new rows."""
        match update:
            case RowLease() if update.key == self.key:
                self._add_lease(update)
            case NoLease() if update.key == self.key:
                self._extend_without_lease(update.rows)
            case NewSession():
                self._cut_at(update.stop_index)
                self.sessions += 1

    def _add_lease(self, lease: RowLease) -> None:
        self.growth = lease.growth
        self._newest_lease_rows = sum(len(piece.unread_rows) for piece in lease.pieces)
        for piece in lease.pieces:
            first = piece.epoch * self.length
            positions = range(first + piece.unread_rows.start, first + piece.stop)
            self._append(RowSegment(positions, piece))
            self._newest_position = positions.start
            self._unleased_position = None

    def _cut_at(self, stop_index: int) -> None:
        """Drop the rows from this index on. Those before it lose their lease, because the run leases them again."""
        drawn = self._segments
        missing = max(0, stop_index - self.received)
        self._segments = deque()
        self.stop = self.received
        for positions, _ in drawn:
            kept = positions[:missing]
            self._append(RowSegment(kept))
            missing -= len(kept)
        self.required = min(self.required, self.stop)
