"""Leases the rows of a shared data set to learners, so that each trains on different rows (R16)."""

from __future__ import annotations

from atoll.protocol.messages import WASTED, Advice, RowsGranted, RowsRequest
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import DataState
from atoll.storage.tape.records import DataLine, DataReturnLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

RETURN_NS = 60_000_000_000
"""Time from the end of an epoch until unread rows of offline learners go to others."""
LEAST_MAX = 2**22
"""Cap on the minimum lease size that a learner may request. Keeps positions within 64 bits."""
DIFFERENT_MAX = 0.25
"""Share of a fingerprint's rows that may differ, because a learner can overlook a rare random augmentation."""
UNREAD_MAX = 2**14
"""Ranges that a learner may hold without having reported that it read them."""


def free_rows(ctx: Context, member: Member) -> None:
    """Free an excluded learner's unread rows for the others. It still reads them, so that it can recover."""
    if ctx.data.has_unread(member.session, ctx.data.next):
        ctx.write(DataReturnLine(ctx.now_ns, member.session, ctx.data.next), sync=True)


class SharedData:
    """Answers requests for rows."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._epoch_end = 0
        """End of an epoch whose rows are all leased, as a position."""
        self._returns_ns: int | None = None
        """When the unread rows of offline learners go to others."""

    def restore(self, state: DataState) -> None:
        """Continue after a restart of the syncer. The wait after an epoch starts again."""
        self._ctx.data = DataLedger(state)
        self._note_end()

    @property
    def ledger(self) -> DataLedger:
        """The outcome of every row."""
        return self._ctx.data

    def requested(self, member: Member, message: RowsRequest) -> str:
        """Lease rows to a learner. Returns an error message for an invalid request."""
        share = self.ledger.shares.get(member.session)
        number = share.number if share is not None else 0
        if message.number == number and share is not None:
            self._ctx.send(member.stream, RowsGranted(number, share.granted))
            return ""
        if message.number != number + 1 or not (message.dataset_rows and message.least):
            return f"it asked for rows with number {message.number} after {number}, of {message.dataset_rows} rows"
        if share is not None and len(share.unread) > UNREAD_MAX:
            return f"it asked for rows again and again without reading them ({len(share.unread)} ranges)"
        if difference := self._difference(member, message):
            fault = (
                f"{difference}; give all learners the same data set, with a fixed seed for any random split, or start "
                "a new run with --private-data (or shared=False) on all of them"
            )
            if message.strict or message.dataset_rows != self.ledger.rows:
                self._ctx.notice(fault)
                self._ctx.send(member.stream, RowsGranted(message.number, fault=fault))
                return ""
            self._ctx.notice(fault, WASTED)
            for each in filter(None, (member, self._reader())):  # either may be the wrong one
                self._ctx.send(each.stream, Advice(fault))
        member.data_fingerprint = message.fingerprint
        self.ledger.use(message.dataset_rows, member.session.name)
        ranges = self.ledger.offer(message.wanted, min(message.least, LEAST_MAX), len(self._roster.ready()))
        now_ns = self._ctx.now_ns
        self._ctx.write(DataLine(now_ns, member.session, message.number, message.dataset_rows, ranges), sync=True)
        if self._roster.is_excluded(member):
            free_rows(self._ctx, member)
        self._ctx.send(member.stream, RowsGranted(message.number, ranges))
        self._note_end()
        return ""

    def _difference(self, member: Member, message: RowsRequest) -> str:
        """Describe how a learner's data set differs from the run's; empty if it does not."""
        if (other := self._reader()) is None:
            return ""
        name, other_name = member.session.name, other.session.name
        if self.ledger.rows != message.dataset_rows:
            rows = f"{message.dataset_rows:,} rows of data"
            return f"learner {name} has {rows}, but learner {other_name} has {self.ledger.rows:,}"
        same = [ours == theirs for ours, theirs in zip(message.fingerprint, other.data_fingerprint, strict=False)]
        if message.number == 1 and same.count(False) > DIFFERENT_MAX * len(same):
            return f"learner {name} has other data than learner {other_name} in {same.count(False)} of {len(same)} rows"
        return ""

    def _reader(self) -> Member | None:
        """Return a learner that reads the data set and has been in contact since this syncer started."""
        shares = self.ledger.shares
        return next((m for m in self._roster if m.session in shares and (m.stream is not None or m.echo_at_ns)), None)

    def _note_end(self) -> None:
        """Start the wait when the last row of an epoch is leased. Epochs that end during a wait begin the next one."""
        rows = self.ledger.rows
        if self._returns_ns is not None and self._ctx.now_ns < self._returns_ns:
            return
        if rows and (end := self.ledger.next // rows * rows) > self._epoch_end:
            self._epoch_end, self._returns_ns = end, self._ctx.now_ns + RETURN_NS

    def advance(self) -> None:
        """Free the unread rows of offline learners, a minute after the end of the epoch."""
        if self._returns_ns is None or self._ctx.now_ns < self._returns_ns:
            return
        for member in self._roster:
            if not member.ready and self.ledger.has_unread(member.session, self._epoch_end):
                self._ctx.write(DataReturnLine(self._ctx.now_ns, member.session, self._epoch_end), sync=True)

    def next_deadline_ns(self) -> int | None:
        """Return when `advance` must be called next."""
        return self._returns_ns
