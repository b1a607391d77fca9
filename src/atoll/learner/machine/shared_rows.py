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
from atoll.protocol.config import SECOND_NS
from atoll.protocol.messages import Fingerprint, Growth, RowRange, RowsGranted, RowsRead, RowsRequest

LEASE_NS = 60 * SECOND_NS
"""Target training time per lease, if the epoch has enough rows left."""
LEASE_MIN_NS = SECOND_NS // 2
"""Minimum training time per lease."""
REPEAT_NS = 5 * SECOND_NS
"""Time after which a request without an answer is sent again."""
AVERAGE_RATE = 0.1
NEW_SESSION = RowsGranted(0)
"""Marker between the answers of two sessions, so that all ranks switch sessions at the same point."""


class _StreamSegment(NamedTuple):
    """Consecutive positions in the stream."""

    start: int
    stop: int
    is_leased: bool
    """If False, another learner may read these rows too."""

    @property
    def rows(self) -> int:
        return self.stop - self.start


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

    def __init__(self) -> None:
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
        self.read = RowsRead()
        """Rows that the loop has received in this session."""
        self.fault: str | None = None
        """Why the syncer does not share the data with this learner."""
        self._pace = _LoaderPace()
        self._segments: deque[_StreamSegment] = deque()
        """The stream from index `received` on."""
        self._stop = 0
        """Index after the last row of the stream."""
        self._newest_lease: tuple[RowRange, ...] = ()
        self._newest_range: RowRange | None = None
        self._unleased_offset: int | None = None
        """Position within the epoch at which reading without a lease continues."""
        self._leased_rows_at_switch = 0
        self._answered_number = 0
        self._open_request: tuple[RowsRequest, int] | None = None
        """The unanswered request, and when it was last sent."""

    # ------------------------------------------------------------ the sampler

    def at(self, index: int) -> RowRange:
        """Return the positions from `index` on, as far as they are consecutive.

        If the leases have run out, the stream continues without one, so that training never waits.
        """
        while index >= self._stop:
            self._extend_without_lease()
        offset = index - self.received
        for segment in self._segments:
            if offset < segment.rows:
                return RowRange(segment.start + offset, segment.stop)
            offset -= segment.rows
        raise AssertionError(f"row {index} was received before")

    def _extend_without_lease(self) -> None:
        """Append unleased rows to the stream.

        They start half an epoch after the last lease, because other learners are reading the rows right after it.
        """
        last_position = 0 if self._newest_range is None else self._newest_range.start
        epoch, offset = divmod(last_position, self.dataset_rows)
        if self._unleased_offset is None:
            self._unleased_offset = (offset + self.dataset_rows // 2) % self.dataset_rows
        # Append as many rows as the loader has prefetched, so that a long queue fills in a few calls.
        prefetched_rows = self._stop - self.received
        count = max(self._pace.rows_per_step, prefetched_rows)
        start = self._unleased_offset
        stop = min(start + count, self.dataset_rows)
        epoch_start = epoch * self.dataset_rows
        self._append(_StreamSegment(epoch_start + start, epoch_start + stop, is_leased=False))
        self._unleased_offset = stop % self.dataset_rows

    def _append(self, segment: _StreamSegment) -> None:
        self._segments.append(segment)
        self._stop += segment.rows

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
        """Remove the rows before `stop_index` from the stream, and add them to `read`."""
        leased, repeated = self.read
        while self.received < stop_index:
            segment = self._segments.popleft()
            count = min(stop_index - self.received, segment.rows)
            if count < segment.rows:
                self._segments.appendleft(segment._replace(start=segment.start + count))
            if segment.is_leased:
                leased += count
            else:
                repeated += count
            self.received += count
        self.read = RowsRead(leased, repeated)

    # ------------------------------------------------------------ leases

    def request(self, now_ns: int) -> RowsRequest | None:
        """Return a new request if the rows run low, or the unanswered one if it is due to be repeated."""
        if not self.dataset_rows or self.fault is not None:
            return None
        if self._open_request is None:
            request = self._new_request()
            if request is None:
                return None
        else:
            request, sent_ns = self._open_request
            if now_ns < sent_ns + REPEAT_NS:
                return None
        self._open_request = (request, now_ns)
        return request

    def _new_request(self) -> RowsRequest | None:
        """Return a request once half of the newest lease is drawn, or less than a minimal lease is left."""
        wanted_rows, min_rows = self._lease_size()
        leased_rows = sum(segment.rows for segment in self._segments if segment.is_leased)
        undrawn_rows = leased_rows - (self._pace.drawn - self.received)
        newest_lease_rows = sum(stop - start for start, stop in self._newest_lease)
        if self._newest_range is not None and undrawn_rows >= max(newest_lease_rows // 2, min_rows):
            return None
        return RowsRequest(
            number=self._answered_number + 1,
            dataset_rows=self.dataset_rows,
            wanted=wanted_rows,
            least=min_rows,
            fingerprint=self.fingerprint or (),
            strict=self.strict,
            order=self.order,
            loader=self.loader,
            switched_at=self._leased_rows_at_switch,
        )

    def _lease_size(self) -> tuple[int, int]:
        """Return the wanted and the smallest number of rows for a lease."""
        pace = self._pace
        if pace.row_ns.value is None:
            return max(self.first_rows, self.first_rows_min), self.first_rows_min
        row_ns = max(pace.row_ns.value, 1)
        rows_until_answer = 2 * pace.rows_per_step + (pace.prefetched or 0)
        min_rows = max(rows_until_answer, self.first_rows_min // 2, int(LEASE_MIN_NS / row_ns))
        return max(min_rows, int(LEASE_NS / row_ns)), min_rows

    def receive(self, answer: RowsGranted) -> None:
        """Append the rows that the syncer has leased to the stream."""
        if answer == NEW_SESSION:
            self.begin_session()
        if answer.number <= self._answered_number or answer.loader != self.loader:
            return
        self._answered_number = answer.number
        self._open_request = None
        self.fault = answer.fault or None
        self.growth = answer.growth
        self._newest_lease = answer.ranges
        for leased in answer.ranges:
            self._append(_StreamSegment(leased.start, leased.stop, is_leased=True))
            self._newest_range = leased
            self._unleased_offset = None

    @property
    def waiting(self) -> bool:
        """Whether the first batch must wait, because no rows were ever leased."""
        return self.dataset_rows > 0 and self._newest_range is None and self.fault is None

    def begin_session(self) -> None:
        """Continue in a new session. The old leases may go to others, so their rows count as repeated."""
        self._segments = deque(segment._replace(is_leased=False) for segment in self._segments)
        self._answered_number = 0
        self._open_request = None
        self.read = RowsRead()
        self._leased_rows_at_switch = 0

    def switch(self) -> None:
        """Leave the data set for another one, on all ranks at the same step. Its unread rows go to other learners."""
        self.loader += 1
        self._leased_rows_at_switch = self.read.leased
        self.dataset_rows = 0
        self.fingerprint = None
        self.order = 0
        self.growth = ()
        self._segments = deque()
        self._stop = self.received
        self._pace.drawn = self.received
        self._newest_range = None
        self._unleased_offset = None
        # The answer to an open request will be ignored, but the next request must still get a new number.
        if self._open_request is not None:
            abandoned, _ = self._open_request
            self._answered_number = abandoned.number
            self._open_request = None
