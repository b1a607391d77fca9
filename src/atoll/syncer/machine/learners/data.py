"""Leases the rows of a shared data set to learners, so that each trains on different rows (R16)."""

from __future__ import annotations

from dataclasses import replace

from atoll.protocol.messages import FLOATS, ROWS_MAX, WASTED, Advice, Fingerprint, RowRange, RowsGranted, RowsRequest
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import DataLine, DataReturnLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

LEAST_MAX = 2**22
"""Cap on the minimum lease size that a learner may request. Keeps positions within 64 bits."""
DIFFERENT_MAX = 0.25
"""Share of a fingerprint's rows that may differ, because a learner can overlook a rare random augmentation."""
LENGTH_TOLERANCE = 0.01
"""Share by which the lengths of two data sets may differ. Packing the same text with more processes adds a few rows."""
UNREAD_SHARE_MAX = 0.03
"""Share of the data that may be unread at the end without a notice. The last leases never end at the same time."""
UNREAD_MAX = 2**14
"""Ranges that a learner may hold without having reported that it read them."""
SAME_DATA = (
    "give all learners the same data set, tokenizer and num_proc, with a fixed seed for any random split, or start a "
    "new run with --private-data (or shared=False) on all of them"
)
INDEPENDENT = "so some rows will repeat, and an epoch may cover only 75% of them, or 63% with many such learners"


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
        is_near = abs(message.dataset_rows - self.ledger.rows) <= LENGTH_TOLERANCE * self.ledger.rows
        if (other := self._reader()) and (fault := self._compare(member, other, message, is_near=is_near)):
            self._ctx.notice(fault)
            self._ctx.send(member.stream, RowsGranted(message.number, fault=fault))
            return ""
        member.rows_request = message
        if not is_near:
            self.ledger.use(message.dataset_rows)
        ranges = self._offer(message.wanted, min(message.least, LEAST_MAX))
        now_ns = self._ctx.now_ns
        self._ctx.write(DataLine(now_ns, member.session, message.number, self.ledger.rows, ranges), sync=True)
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

    def _compare(self, member: Member, other: Member, message: RowsRequest, *, is_near: bool) -> str:
        """Return why a learner is refused, if it is. Lesser differences from the other learner's data get a notice."""
        ours, theirs = f"learner {member.session.name}", f"learner {other.session.name}"
        known = other.rows_request or replace(message, dataset_rows=self.ledger.rows)
        lengths = f"{ours} has {message.dataset_rows:,} rows of data, but {theirs} has {known.dataset_rows:,}"
        if known.files != message.files:
            return f"{ours} streams {message.files:,} files, but {theirs} streams {known.files:,}; {SAME_DATA}"
        if not is_near:
            return f"{lengths}; {SAME_DATA}"
        if message.number > 1:
            return ""
        if known.dataset_rows != message.dataset_rows:
            self._ctx.notice(f"{lengths}, {INDEPENDENT}; prepare the same files with the same num_proc everywhere")
        elif difference := _difference(message.fingerprint, known.fingerprint):
            fault = f"{ours} has other data than {theirs} in {difference}; {SAME_DATA}"
            exact = tuple(each for each in message.fingerprint if message.strict and not each[0].startswith(FLOATS))
            # Other packing looks like other data. So only the start is strict, and no replacement is locked out.
            if _difference(exact, known.fingerprint) and member.founder:
                return fault
            self._ctx.notice(fault, WASTED)
            for each in (member, other):  # either may be the wrong one
                self._ctx.send(each.stream, Advice(fault))
        elif known.order != message.order:
            remedy = (
                "seed and sorted list of files"
                if message.files
                else "batch size, accumulation, number of GPUs and seed"
            )
            self._ctx.notice(
                f"{ours} and {theirs} order their data differently, {INDEPENDENT}; give all the same {remedy}"
            )
        return ""

    def _reader(self) -> Member | None:
        """Return a learner that reads the data set: a connected one, or else one that this syncer has seen."""
        readers = (
            m for m in self._roster if m.session in self.ledger.shares and (m.stream is not None or m.echo_at_ns)
        )
        return min(readers, key=lambda member: member.stream is None, default=None)


def _difference(ours: Fingerprint, theirs: Fingerprint) -> str:
    """Describe the first field in which two data sets differ; empty if there is none."""
    for name, hashes in ours:
        same = [one == other for one, other in zip(hashes, dict(theirs).get(name, b""), strict=False)]
        if same.count(False) > DIFFERENT_MAX * len(same):
            return f"{same.count(False)} of {len(same)} rows (field {name!a})"
    return ""
