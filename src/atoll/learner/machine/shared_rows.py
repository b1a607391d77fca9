"""The rows of the shared data set that this learner reads (R16).

A learner reads one stream of rows: its leases, one after the other. The sampler draws from the stream ahead of the
training loop, because data loaders prefetch. Only what the loop has received counts as read.
"""

from __future__ import annotations

from collections import deque

from atoll.common.state_machine import Average
from atoll.protocol.config import SECOND_NS
from atoll.protocol.messages import Fingerprint, Growth, RowRange, RowsGranted, RowsRead, RowsRequest

LEASE_NS = 60 * SECOND_NS
"""Target training time per lease, if the epoch has enough rows left."""
LEAST_NS = SECOND_NS // 2
"""Minimum training time per lease."""
REPEAT_NS = 5 * SECOND_NS
"""Time after which a request without an answer is sent again."""
AVERAGE_RATE = 0.1
NEW_SESSION = RowsGranted(0)
"""Marker between the answers of two sessions, so that all ranks switch sessions at the same point."""


class SharedRows:
    """The stream of one learner, over all its sessions. An index counts rows of this stream, from 0."""

    def __init__(self) -> None:
        self.dataset_rows = 0
        """Length of the data set; 0: this learner does not share data."""
        self.fingerprint: Fingerprint | None = None
        """Checksums of a few rows, which the syncer compares with those of other learners; None: not computed."""
        self.strict = False
        """Whether a difference in these rows is an error instead of a warning."""
        self.order = 0
        """Checksum of the order of a custom sampler. The syncer compares it too."""
        self.loader = self._switched_at = 0
        """How often the script has switched to other data, and the leased rows that it had read at that time."""
        self.growth: tuple[Growth, ...] = ()
        self.first_rows = self.first_least = 1
        """Wanted and smallest size of the first request, before the learner's speed is known."""
        self.received = 0
        """Number of rows that the training loop has received, which is also the index of the next one."""
        self.read = RowsRead()
        """Rows that the loop has received in this session."""
        self.fault = ""
        """Reason why the syncer does not share the data with this learner; empty if it does."""
        self._ranges: deque[tuple[RowRange, bool]] = deque()
        """Positions from index `received` on, and whether they count as repeated."""
        self._stop = 0
        """Index after the last row of the stream."""
        self._newest = RowRange(0, 0)
        self._offset: int | None = None
        """Position in the epoch from which it reads on without a lease."""
        self._granted_rows = 0
        """Size of the newest lease. The next one is requested when half of that is left."""
        self._number = 0
        self._asked: tuple[RowsRequest, int] | None = None
        self._pass_start = self._drawn = 0
        """Rows drawn when this pass over the loader began, and at the last step."""
        self._ahead: int | None = None
        """Rows that the data loader prefetches; known after two steps."""
        self._per_step = 1
        self._drawn_ns = 0
        self._row_ns = Average(AVERAGE_RATE)

    # ------------------------------------------------------------ the sampler

    def at(self, index: int) -> RowRange:
        """Return the positions from `index` on, as far as they are consecutive.

        After the last lease it reads on without one, so that training never waits.
        """
        while index >= self._stop:
            self._repeat()
        start = self.received
        for each, _ in self._ranges:
            if index < start + each.stop - each.start:
                return RowRange(each.start + index - start, each.stop)
            start += each.stop - each.start
        raise AssertionError(f"row {index} was received before")

    def _repeat(self) -> None:
        """Read on without a lease, half an epoch away: other learners are reading the next rows."""
        epoch, offset = divmod(self._newest.start, self.dataset_rows)
        if self._offset is None:
            self._offset = (offset + self.dataset_rows // 2) % self.dataset_rows
        count = max(self._per_step, self._stop - self.received)  # the count doubles while a loader fills its queue
        start = self._offset
        stop = min(self._offset + count, self.dataset_rows)
        self._append(RowRange(epoch * self.dataset_rows + start, epoch * self.dataset_rows + stop), repeated=True)
        self._offset = stop % self.dataset_rows

    def _append(self, each: RowRange, *, repeated: bool) -> None:
        self._ranges.append((each, repeated))
        self._stop += each.stop - each.start

    def begin_pass(self, ahead: int | None = None) -> int:
        """Return the index at which a new pass over the loader begins. The loader has dropped its prefetched rows.

        ahead: rows that the loader prefetches; None: measured. A pass of a single step is too short for that: all its
        rows count as read, because the next pass would repeat them otherwise.
        """
        if self._ahead is None:
            self.receive(self._drawn)
        self._pass_start = self._drawn = self.received
        self._ahead = ahead
        return self.received

    # ------------------------------------------------------------ the training loop

    def stepped(self, drawn: int, now_ns: int) -> None:
        """Record a step. drawn: index after the newest row that the sampler has drawn.

        For each step, a loader draws as many rows as the loop receives. Before the first step, it also prefetches some.
        """
        before = self._drawn
        self._drawn = drawn
        if drawn == before:
            return
        self._per_step = drawn - before
        if before > self._pass_start:
            self._row_ns.add((now_ns - self._drawn_ns) / self._per_step)
            if self._ahead is None:
                self._ahead = max(0, before - self._pass_start - self._per_step)
        if self._ahead is not None:
            self.receive(drawn - self._ahead)
        self._drawn_ns = now_ns

    def receive(self, index: int) -> None:
        """Count the rows up to `index` as read."""
        leased, repeated = self.read
        while self.received < index:
            each, again = self._ranges.popleft()
            count = min(index - self.received, each.stop - each.start)
            if each.start + count < each.stop:
                self._ranges.appendleft((each._replace(start=each.start + count), again))
            leased = leased + count * (not again)
            repeated = repeated + count * again
            self.received += count
        self.read = RowsRead(leased, repeated)

    # ------------------------------------------------------------ leases

    def request(self, now_ns: int) -> RowsRequest | None:
        """Return a request for more rows if it is time for one."""
        if not self.dataset_rows or self.fault:
            return None
        if self._asked is None:
            if (need := self._next_lease()) is None:
                return None
            identity = self.fingerprint or (), self.strict, self.order, self.loader, self._switched_at
            self._asked = RowsRequest(self._number + 1, self.dataset_rows, need[0], need[1], *identity), now_ns
        elif now_ns < self._asked[1] + REPEAT_NS:
            return None
        self._asked = self._asked[0], now_ns
        return self._asked[0]

    def _next_lease(self) -> tuple[int, int] | None:
        """Return the wanted and the smallest number of rows for a lease; None if it is too early."""
        wanted, least = self._need()
        left = sum(each.stop - each.start for each, again in self._ranges if not again)
        enough = left - (self._drawn - self.received) >= max(self._granted_rows // 2, least) and self._newest.stop
        return None if enough else (wanted, least)

    def _need(self) -> tuple[int, int]:
        """Return the wanted and the smallest number of rows for a lease."""
        row_ns = self._row_ns.value
        if row_ns is None:
            return max(self.first_rows, self.first_least), self.first_least
        least = max(2 * self._per_step + (self._ahead or 0), self.first_least // 2, int(LEAST_NS / max(row_ns, 1)))
        return max(least, int(LEASE_NS / max(row_ns, 1))), least

    def granted(self, message: RowsGranted) -> None:
        """Append the rows that the syncer has leased to the stream."""
        if message == NEW_SESSION:
            self.begin_session()
        if message.number <= self._number or message.loader != self.loader:
            return
        self._number = message.number
        self._asked = None
        self.fault = message.fault
        self.growth = message.growth
        for each in message.ranges:
            self._append(each, repeated=False)
            self._newest = each
            self._offset = None
        self._granted_rows = sum(stop - start for start, stop in message.ranges)

    @property
    def waiting(self) -> bool:
        """Whether the first batch must wait, because no rows were ever leased."""
        return bool(self.dataset_rows) and not self._newest.stop and not self.fault

    def begin_session(self) -> None:
        """Continue in a new session. The old leases may go to others, so their rows count as repeated."""
        self._ranges = deque((each, True) for each, _ in self._ranges)
        self._number = 0
        self._asked = None
        self.read = RowsRead()
        self._switched_at = 0

    def switch(self) -> None:
        """Leave the data set for another one, on all ranks at the same step. Its unread rows go to other learners."""
        self.loader = self.loader + 1
        self._switched_at = self.read.leased
        self.dataset_rows = 0
        self.fingerprint = None
        self.order = 0
        self.growth = ()
        self._ranges = deque()
        self._newest = RowRange(0, 0)
        self._offset = None
        self._stop = self._drawn = self.received
        self._number = self._asked[0].number if self._asked else self._number
        self._asked = None
