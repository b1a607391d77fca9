"""The rows of the shared data set that this learner reads (R16).

The syncer leases ranges of *positions* in the run's shuffled order. A learner joins its leases into one stream, and an
*index* counts rows of that stream from 0. With the leases 100-103 and 500-502, index 3 has position 500.

The sampler draws from the stream ahead of the training loop, because data loaders prefetch. Only what the loop has
received counts as read.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from atoll.common.state_machine import Average
from atoll.learner.machine.lease_requests import FeedId, LeaseRequests
from atoll.protocol.config import SECOND_NS
from atoll.protocol.data_messages import GOLDEN, DataSet, Fingerprint, Growth, LeaseRequest, Piece, Source, StreamLayout

LEASE_NS = 60 * SECOND_NS
"""Target training time per lease, if the epoch has enough rows left."""
LEASE_MIN_NS = SECOND_NS // 2
"""Minimum training time per lease."""
AVERAGE_RATE = 0.1


class RowLease(NamedTuple):
    """A lease of rows, as all ranks receive it."""

    key: int
    """The learner's number for the data set."""
    pieces: tuple[Piece, ...]
    growth: tuple[Growth, ...] = ()


class NewSession(NamedTuple):
    """Ends the leases of a session at this index of the stream, so that all ranks switch at the same row."""

    stop_index: int


class _StreamSegment(NamedTuple):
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

    layout: StreamLayout | None = None
    """Set if the rows are the batches of a stream."""

    def __init__(self, requests: LeaseRequests | None = None) -> None:
        self.requests = requests
        """The requests of the current session; None on all ranks but the first."""
        self.key: int | None = None
        """The learner's number for the data set."""
        self.dataset_rows = 0
        """Length of the data set; 0 if this learner does not share data."""
        self.fingerprint: Fingerprint | None = None
        """Checksums of a few rows, which the syncer compares with those of other learners; None if not computed."""
        self.strict = False
        """Whether a different fingerprint is an error instead of a warning."""
        self.order = 0
        """Checksum of the order of a custom sampler. The syncer compares it too."""
        self.loader = 0
        """How often the script has switched to other data."""
        self.growth: tuple[Growth, ...] = ()
        """The points at which the data set has grown during the run, which change its shuffled order."""
        self.first_rows = 1
        """Rows to request while the learner's speed is unknown."""
        self.first_rows_min = 1
        """Minimum number of rows in the first lease: enough to fill the loader and to train until the next lease."""
        self.received = 0
        """Number of rows that the training loop has received, which is also the index of the next one."""
        self.sessions = 0
        """How often a new session has replaced the undrawn part of the stream."""
        self._pace = _LoaderPace()
        self._segments: deque[_StreamSegment] = deque()
        """The stream from index `received` on."""
        self._stop = 0
        """Index after the last row of the stream."""
        self._newest_lease_rows = 0
        self._newest_position: int | None = None
        """The start of the newest leased piece."""
        self._unleased_position: int | None = None
        """Position at which reading without a lease continues."""

    # ------------------------------------------------------------ the sampler

    def at(self, index: int) -> range:
        """Return the positions from `index` on, as far as they are consecutive.

        If the leases have run out, the stream continues without one, because the syncer is unreachable.
        """
        while index >= self._stop:
            self._extend_without_lease()
        return self._segment_from(index).positions

    def is_leased(self, index: int) -> bool:
        """Return whether a row that `at` has returned belongs to a lease."""
        return self._segment_from(index).piece is not None

    def _segment_from(self, index: int) -> _StreamSegment:
        offset = index - self.received
        for segment in self._segments:
            if offset < len(segment.positions):
                return _StreamSegment(segment.positions[offset:], segment.piece)
            offset -= len(segment.positions)
        raise AssertionError(f"row {index} was received before")

    def _extend_without_lease(self) -> None:
        """Append unleased rows to the stream."""
        if self._unleased_position is None:
            self._unleased_position = self._distant_position()
        # Append as many rows as the loader has prefetched, so that a long queue fills in a few calls.
        prefetched_rows = self._stop - self.received
        count = max(self._pace.rows_per_step, prefetched_rows)
        self._append(_StreamSegment(range(self._unleased_position, self._unleased_position + count)))
        self._unleased_position += count

    def _distant_position(self) -> int:
        """Return a position in the later half of the rest of the epoch, which the run reaches last.

        It is derived from the newest lease, so that learners that are offline together choose different ones.
        """
        newest = self._newest_position or 0
        rest = self.dataset_rows - newest % self.dataset_rows
        return newest + int(rest * (1 + newest * GOLDEN % 1) / 2)

    def _append(self, segment: _StreamSegment) -> None:
        self._segments.append(segment)
        self._stop += len(segment.positions)

    def begin_pass(self, prefetched: int | None = None) -> int:
        """Return the index at which a new pass over the loader begins. The loader has dropped its prefetched rows.

        Args:
            prefetched: Rows that the loader will prefetch. Default: measured over the first two steps.
        """
        if self._pace.prefetched is None:
            # The last pass was too short to measure. All its rows count as read, or each such pass would repeat them.
            self._count_as_read(self._pace.drawn)
        self._pace.begin_pass(self.received, prefetched)
        return self.received

    # ------------------------------------------------------------ the training loop

    def record_step(self, drawn: int, now_ns: int) -> None:
        """Record a step. `drawn` is the index after the newest row that the sampler has drawn."""
        if drawn == self._pace.drawn:
            return
        self._pace.record_step(drawn, now_ns)
        if self._pace.prefetched is not None:
            self._count_as_read(drawn - self._pace.prefetched)

    def _count_as_read(self, stop_index: int) -> None:
        """Remove the rows before `stop_index` from the stream, and record them for the next request."""
        while self.received < min(stop_index, self._stop):
            positions, piece = self._segments.popleft()
            count = min(stop_index - self.received, len(positions))
            unread = positions[count:]
            if unread:
                self._segments.appendleft(_StreamSegment(unread, piece))
            self.received += count
            if self.requests is not None:
                self.requests.count_samples(count, count if piece is None else 0)
            if self.requests is not None and piece is not None:
                self.requests.add_offset(piece, piece.stop - len(unread))

    # ------------------------------------------------------------ leases

    def ask_if_low(self) -> None:
        """Ask for a lease once half of the newest one is drawn, or less than a minimal lease is left."""
        requests = self.requests
        if requests is None or self.key is None or requests.is_asking(self.key):
            return
        if self.key not in requests.sources:
            dataset = DataSet(
                self.dataset_rows,
                self.fingerprint or (),
                self.order,
                self.strict,
                not self.loader,
                self.layout,
            )
            requests.open(Source.of_dataset(self.key, dataset))
        wanted_rows, min_rows = self._lease_size()
        if self.waiting or self._undrawn_rows() < max(self._newest_lease_rows // 2, min_rows):
            requests.ask(FeedId(self.key), LeaseRequest(self.key, lead_parts=min_rows, wanted_rows=wanted_rows))

    def must_wait_for_lease(self, now_ns: int) -> bool:
        """Return whether the next step would draw rows without a lease, although one is on its way."""
        requests = self.requests
        if requests is None or self.key is None or requests.is_unreachable(now_ns):
            return False
        return requests.is_asking(self.key) and self._undrawn_rows() < self._pace.rows_per_step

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
        if pace.row_ns.value is None:
            return max(self.first_rows, self.first_rows_min), self.first_rows_min
        row_ns = max(pace.row_ns.value, 1)
        rows_until_answer = 2 * pace.rows_per_step + (pace.prefetched or 0)
        min_rows = max(rows_until_answer, self.first_rows_min // 2, int(LEASE_MIN_NS / row_ns))
        return max(min_rows, int(LEASE_NS / row_ns)), min_rows

    def receive(self, lease: RowLease) -> None:
        """Append the rows that the syncer has leased to the stream."""
        if lease.key != self.key:  # This rank has no loader.
            return
        self.growth = lease.growth
        self._newest_lease_rows = sum(len(piece.unread_rows) for piece in lease.pieces)
        for piece in lease.pieces:
            first = piece.epoch * self.dataset_rows
            positions = range(first + piece.unread_rows.start, first + piece.stop)
            self._append(_StreamSegment(positions, piece))
            self._newest_position = positions.start
            self._unleased_position = None

    @property
    def waiting(self) -> bool:
        """Whether the first batch must wait, because no rows were ever leased."""
        return self.key is not None and self._newest_position is None

    def begin_session(self, stop_index: int) -> None:
        """Drop the old leases from this index on, because the run will lease them again."""
        drawn = self._segments
        missing = max(0, stop_index - self.received)
        self._segments = deque()
        self._stop = self.received
        for positions, _ in drawn:
            kept = positions[:missing]
            self._append(_StreamSegment(kept))
            missing -= len(kept)
        self.sessions += 1

    def switch(self) -> None:
        """Leave the data set for another one, on all ranks at the same step. Its unread rows go to other learners."""
        if self.requests is not None and self.key in self.requests.sources:
            self.requests.give_back(piece for _, piece in self._segments if piece is not None)
            self.requests.close(self.key)
        self.loader += 1
        self.key = None
        self.dataset_rows = 0
        self.fingerprint = None
        self.order = 0
        self.layout = None
        self.growth = ()
        self._segments = deque()
        self._stop = self.received
        self._pace.drawn = self.received
        self._newest_position = None
        self._unleased_position = None
