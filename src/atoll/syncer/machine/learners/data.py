"""Leases the rows of a shared data set to learners, so that each trains on different rows (R16)."""

from __future__ import annotations

from dataclasses import replace

from atoll.common.limits import COUNT_MAX
from atoll.protocol.fingerprint_rows import fingerprint_rows
from atoll.protocol.messages import (
    FLOATS,
    GROWTHS_MAX,
    ROWS_MAX,
    WASTED,
    Advice,
    Fingerprint,
    Growth,
    RowRange,
    RowsGranted,
    RowsRequest,
)
from atoll.storage.tape.data_ledger import DataLedger, offer
from atoll.storage.tape.data_state import RowSource
from atoll.storage.tape.records import DataLine, DataReturnLine, RowSourceLine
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
ROW_SOURCES_MAX = 16
"""Data sets whose positions the run keeps, besides those that learners are reading."""
COMPARED_MIN = 2
"""Rows of two fingerprints that must be comparable to show that one data set begins with the other."""
SAME_DATA = (
    "give all learners the same data set, tokenizer and num_proc, with a fixed seed for any random split, or start a "
    "new run with --private-data (or shared=False) on all of them"
)
INDEPENDENT = "so some rows will repeat, and an epoch may cover only 75% of them, or 63% with many such learners"


def free_rows(ctx: Context, member: Member, before: int = 2**62) -> None:
    """Free a learner's unread rows for the others, or only those below a position. It may still read them too."""
    if ctx.data.has_unread(member.session, before):
        ctx.write(DataReturnLine(ctx.now_ns, member.session, before), sync=True)


def report_unread(ctx: Context) -> None:
    """Say how much of the data a run has skipped, at the end of its last epoch. It cannot if the data has changed."""
    source, *others = ctx.data.sources.values() or [RowSource(0, 0)]
    end = int(ctx.tuned.epochs * source.rows) if source.rows < ROWS_MAX else 0  # batch numbers have no epochs
    if end and not others and (share := ctx.data.unread_below(source, end) / end) > UNREAD_SHARE_MAX:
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
        number, has_switched = (share.number, share.loader != message.loader) if share else (0, message.loader > 0)
        if message.number == number and share is not None:
            self._answer(member)
            return ""
        is_next = message.number == number + 1 or (has_switched and message.number > number)  # one may be lost
        if not is_next or not (message.dataset_rows and message.least):
            return f"it asked for rows with number {message.number} after {number}, of {message.dataset_rows} rows"
        if share is not None and len(share.unread) > UNREAD_MAX:
            return f"it asked for rows again and again without reading them ({len(share.unread)} ranges)"
        if message.number == 1 and (other := self._reader()) and (fault := self._compare(member, other, message)):
            self._ctx.notice(fault)
            self._ctx.send(member.stream, RowsGranted(message.number, fault=fault, loader=message.loader))
            return ""
        if share is not None and has_switched:
            self._ctx.write_rows(member.session, share.seen._replace(leased=message.switched_at))
            free_rows(self._ctx, member)
        known = self.ledger.sources.get(share.source) if share and not has_switched else None
        self._grant(member, message, (known or self._source_of(member, message)).number)
        return ""

    def _grant(self, member: Member, message: RowsRequest, source: int) -> None:
        member.rows_request = message
        member.data = source
        ranges = self._offer(source, message.wanted, min(message.least, LEAST_MAX))
        line = DataLine(self._ctx.now_ns, member.session, message.number, source, ranges, message.loader)
        self._ctx.write(line, sync=True)
        if self._roster.is_excluded(member):
            free_rows(self._ctx, member)
        self._answer(member)

    def _answer(self, member: Member) -> None:
        share = self.ledger.shares[member.session]
        growth = self.ledger.sources[share.source].growth
        self._ctx.send(member.stream, RowsGranted(share.number, share.granted, "", share.loader, growth))

    def _offer(self, number: int, wanted: int, least: int) -> tuple[RowRange, ...]:
        """Choose a lease. Before anybody reads past the end of an epoch, offline learners give up their part of it."""
        ledger = self.ledger
        rows = ledger.sources[number].rows
        reached = ledger.sources[number].next + least
        end = int(self._ctx.tuned.epochs * rows)
        for member in self._roster:
            if not member.ready and (share := ledger.shares.get(member.session)) and share.source == number:
                free_rows(self._ctx, member, reached if 0 < end <= reached else reached // rows * rows)
        return offer(ledger.sources[number], wanted, least, len(self._roster.ready()), end)

    # ------------------------------------------------------------ identity

    def _source_of(self, member: Member, message: RowsRequest) -> RowSource:
        """Return the data set that a request describes, and add it to the ledger if it is new."""
        rows = message.dataset_rows
        sources = list(self.ledger.sources.values())[::-1]
        exact = _exact(message.fingerprint)
        is_first = not message.loader
        if same := [each for each in sources if each.rows == rows and not _difference(exact, each.fingerprint)]:
            return same[0]
        new = RowSource(max(self.ledger.sources, default=0) + 1, rows, message.fingerprint)
        if shorter := [each for each in sources if _has_grown(each, new)]:
            new = _grown(shorter[0], new)
            news = f"grew by {rows - shorter[0].rows:,} rows; the run keeps its position"
        elif (near := [each for each in sources if each.rows != rows and _is_near(rows, each.rows)]) and is_first:
            return near[0]
        else:
            news = "is new to the run, so rows that were also in its earlier data will be read again"
        if sources and not (member.founder and message.number == 1):
            self._ctx.notice(f"the data set of learner {member.session.name} {news}")
        used = {share.source for share in self.ledger.shares.values()}
        forgotten = tuple(each.number for each in sources[ROW_SOURCES_MAX - 1 :] if each.number not in used)
        self._ctx.write(RowSourceLine(self._ctx.now_ns, new, forgotten))
        return new

    def _compare(self, member: Member, other: Member, message: RowsRequest) -> str:
        """Return why a learner is refused, if it is. Lesser differences from the other learner's data get a notice.

        Only the start of a run is strict. Later, the user may be changing the data site by site.
        """
        ours = f"learner {member.session.name}"
        theirs = f"learner {other.session.name}"
        source = self.ledger.sources[self.ledger.shares[other.session].source]
        known = other.rows_request or replace(message, dataset_rows=source.rows, fingerprint=source.fingerprint)
        lengths = f"{ours} has {message.dataset_rows:,} rows of data, but {theirs} has {known.dataset_rows:,}"
        if not _is_near(message.dataset_rows, known.dataset_rows):
            return f"{lengths}; {SAME_DATA}" if member.founder and not known.loader else ""
        if known.dataset_rows != message.dataset_rows:
            self._ctx.notice(f"{lengths}, {INDEPENDENT}; prepare the same files with the same num_proc everywhere")
        elif difference := _difference(message.fingerprint, known.fingerprint):
            fault = f"{ours} has other data than {theirs} in {difference}; {SAME_DATA}"
            if message.strict and member.founder and _difference(_exact(message.fingerprint), known.fingerprint):
                return fault
            self._ctx.notice(fault, WASTED, (member.session.name, other.session.name))
            for each in (member, other):  # either may be the wrong one
                self._ctx.send(each.stream, Advice(fault))
        elif known.order != message.order:
            self._ctx.notice(
                f"{ours} and {theirs} order their data differently, {INDEPENDENT}; give all the same batch size, "
                "accumulation, number of GPUs and seed"
            )
        return ""

    def _reader(self) -> Member | None:
        """Return a learner that reads a data set: a connected one, or else one that this syncer has seen."""
        readers = (
            m for m in self._roster if m.session in self.ledger.shares and (m.stream is not None or m.echo_at_ns)
        )
        return min(readers, key=lambda member: member.stream is None, default=None)


def _is_near(rows: int, other_rows: int) -> bool:
    return abs(rows - other_rows) <= LENGTH_TOLERANCE * other_rows


def _exact(fingerprint: Fingerprint) -> Fingerprint:
    return tuple(each for each in fingerprint if not each[0].startswith(FLOATS))


def _has_grown(old: RowSource, new: RowSource) -> bool:
    """Return whether a data set begins with the rows of another."""
    if not old.rows < new.rows < ROWS_MAX or len(old.growth) >= GROWTHS_MAX:
        return False
    if old.next // old.rows * new.rows > COUNT_MAX:  # positions must stay within 64 bits
        return False
    kept = [index for index, row in enumerate(fingerprint_rows(new.rows)) if row < old.rows]
    ours, theirs = (
        tuple(
            (name, bytes(hashes[index] for index in kept if index < len(hashes))) for name, hashes in each.fingerprint
        )
        for each in (new, old)
    )
    return len(kept) >= COMPARED_MIN and bool(dict(ours).keys() & dict(theirs)) and not _difference(ours, theirs)


def _grown(old: RowSource, new: RowSource) -> RowSource:
    """Give a grown data set the position of the old one. Its new rows are mixed into the rest of the epoch."""
    epoch, start = divmod(old.next, old.rows)
    first = epoch * old.rows
    shift = epoch * (new.rows - old.rows)
    free = tuple(RowRange(max(each.start, first) + shift, each.stop + shift) for each in old.free if each.stop > first)
    growth = (*(each for each in old.growth if each.epoch == epoch), Growth(epoch, old.rows, start))
    return new._replace(next=old.next + shift, free=free, growth=growth)


def _difference(ours: Fingerprint, theirs: Fingerprint) -> str:
    """Describe the first field in which two data sets differ; empty if there is none."""
    for name, hashes in ours:
        same = [one == other for one, other in zip(hashes, dict(theirs).get(name, b""), strict=False)]
        if same.count(False) > DIFFERENT_MAX * len(same):
            return f"{same.count(False)} of {len(same)} rows (field {name!a})"
    return ""
