"""Leases the rows of a shared data set to learners, so that each trains on different rows (R16)."""

from __future__ import annotations

from atoll.protocol.messages import ROWS_MAX, WASTED, Advice, RowRange, RowsGranted, RowsRequest
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import DataLine, DataReturnLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

LEAST_MAX = 2**22
"""Cap on the minimum lease size that a learner may request. Keeps positions within 64 bits."""
DIFFERENT_MAX = 0.25
"""Share of a fingerprint's rows that may differ, because a learner can overlook a rare random augmentation."""
UNREAD_SHARE_MAX = 0.03
"""Share of the data that may be unread at the end without a notice. The last leases never end at the same time."""
UNREAD_MAX = 2**14
"""Ranges that a learner may hold without having reported that it read them."""


def free_rows(ctx: Context, member: Member, before: int | None = None) -> None:
    """Free a learner's unread rows for the others, or only those below a position. It may still read them too."""
    before = ctx.data.next if before is None else before
    if ctx.data.has_unread(member.session, before):
        ctx.write(DataReturnLine(ctx.now_ns, member.session, before), sync=True)


def report_unread(ctx: Context) -> None:
    """Say how much of the data a run has skipped, at the end of its last epoch."""
    end = int(ctx.tuned.epochs * ctx.data.rows) if ctx.data.rows < ROWS_MAX else 0  # batch numbers have no epochs
    if end and (share := ctx.data.unread_below(end) / end) > UNREAD_SHARE_MAX:
        ctx.notice(f"up to {share:.0%} of the data was skipped, because learners were slow or offline")


class SharedData:
    """Answers requests for rows."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster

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
            if message.strict or message.files or message.dataset_rows != self.ledger.rows:
                self._ctx.notice(fault)
                self._ctx.send(member.stream, RowsGranted(message.number, fault=fault))
                return ""
            self._ctx.notice(fault, WASTED)
            for each in filter(None, (member, self._reader())):  # either may be the wrong one
                self._ctx.send(each.stream, Advice(fault))
        self._compare_orders(member, message)
        member.rows_request = message
        self.ledger.use(message.dataset_rows)
        ranges = self._offer(message.wanted, min(message.least, LEAST_MAX))
        now_ns = self._ctx.now_ns
        self._ctx.write(DataLine(now_ns, member.session, message.number, message.dataset_rows, ranges), sync=True)
        if self._roster.is_excluded(member):
            free_rows(self._ctx, member)
        self._ctx.send(member.stream, RowsGranted(message.number, ranges))
        return ""

    def _offer(self, wanted: int, least: int) -> tuple[RowRange, ...]:
        """Choose a lease. Before anybody reads past the end of an epoch, offline learners give up their part of it."""
        rows, reached = self.ledger.rows, self.ledger.next + least
        end = int(self._ctx.tuned.epochs * rows)
        for member in self._roster:
            if not member.ready:
                free_rows(self._ctx, member, reached if 0 < end <= reached else reached // rows * rows)
        return self.ledger.offer(wanted, least, len(self._roster.ready()), end)

    def _compare_orders(self, member: Member, message: RowsRequest) -> None:
        other = self._reader()
        if message.number == 1 and other and (other.rows_request or message).order != message.order:
            self._ctx.notice(
                f"the samplers of learners {member.session.name} and {other.session.name} draw different batches, so "
                "an epoch may cover only 75% of the rows, or 63% with many such learners; give all the same batch "
                "size, accumulation, number of GPUs and seed"
            )

    def _difference(self, member: Member, message: RowsRequest) -> str:
        """Describe how a learner's data set differs from the run's; empty if it does not."""
        if (other := self._reader()) is None:
            return ""
        name, other_name = member.session.name, other.session.name
        known = other.rows_request or message
        if known.files != message.files:
            return f"learner {name} streams {message.files:,} files, but learner {other_name} streams {known.files:,}"
        if self.ledger.rows != message.dataset_rows:
            rows = f"{message.dataset_rows:,} rows of data"
            return f"learner {name} has {rows}, but learner {other_name} has {self.ledger.rows:,}"
        same = [ours == theirs for ours, theirs in zip(message.fingerprint, known.fingerprint, strict=False)]
        if message.number == 1 and same.count(False) > DIFFERENT_MAX * len(same):
            return f"learner {name} has other data than learner {other_name} in {same.count(False)} of {len(same)} rows"
        return ""

    def _reader(self) -> Member | None:
        """Return a learner that reads the data set and has been in contact since this syncer started."""
        shares = self.ledger.shares
        return next((m for m in self._roster if m.session in shares and (m.stream is not None or m.echo_at_ns)), None)
