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
from atoll.storage.tape.data_ledger import DataLedger, choose_rows
from atoll.storage.tape.data_state import RowSource
from atoll.storage.tape.records import DataLine, DataReturnLine, RowSourceLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

MINIMUM_LEASE_CAP = 2**22
"""Cap on the minimum lease size that a learner may request. Keeps positions within 64 bits."""
DIFFERENT_MAX = 0.25
"""Share of the sampled rows that may differ between equal data sets, because some are augmented at random."""
LENGTH_TOLERANCE = 0.01
"""Share by which the lengths of two data sets may differ. Packing the same text with more processes adds a few rows."""
UNREAD_SHARE_MAX = 0.03
"""Share of the data that may be unread at the end without a notice. The last leases never end at the same time."""
UNREAD_MAX = 2**14
"""Number of ranges that a learner may hold without having reported that it read them."""
ROW_SOURCES_MAX = 16
"""Number of data sets whose positions the run keeps, besides those that learners are reading."""
COMPARED_MIN = 2
"""Number of sampled rows that two data sets must have in common to show that one begins with the other."""
BEYOND_ALL_ROWS = 2**62
SAME_DATA = (
    "give all learners the same data set, tokenizer and num_proc, with a fixed seed for any random split, or start a "
    "new run with --private-data (or shared=False) on all of them"
)
INDEPENDENT = "so some rows will repeat, and an epoch may cover only 75% of them, or 63% with many such learners"


def free_rows(ctx: Context, member: Member, before: int = BEYOND_ALL_ROWS) -> None:
    """Let others lease a learner's unread rows below the position `before`. The learner may still read them too."""
    if ctx.data.has_unread(member.session, before):
        ctx.write(DataReturnLine(ctx.now_ns, member.session, before), sync=True)


def report_unread(ctx: Context) -> None:
    """Log how much of the data the run has skipped, at the end of its last epoch.

    Nothing is logged if the run has read several data sets, because their positions cannot be compared.
    """
    if len(ctx.data.sources) != 1:
        return
    [source] = ctx.data.sources.values()
    end = int(ctx.plan.length.epochs * source.rows)
    if not end or source.rows >= ROWS_MAX:  # An endless sequence of batch numbers has no epochs.
        return
    unread_share = ctx.data.unread_below(source, end) / end
    if unread_share > UNREAD_SHARE_MAX:
        ctx.report_harm(f"up to {unread_share:.0%} of the data was skipped, because learners were slow or offline")


class SharedData:
    """Answers requests for rows."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster

    @property
    def ledger(self) -> DataLedger:
        """The record of which rows are free, leased or read."""
        return self._ctx.data

    def handle_request(self, member: Member, message: RowsRequest) -> str | None:
        """Lease rows to a learner. Return the fault if the request breaks the protocol."""
        share = self.ledger.held.get(member.session)
        # A repeated request gets the same lease again.
        if share is not None and message.number == share.number:
            self._send_lease(member)
            return None
        last_number = 0 if share is None else share.number
        last_loader = 0 if share is None else share.loader
        has_switched = message.loader != last_loader
        # When the script switches to another loader, the last request of the old one may be lost.
        is_next = message.number == last_number + 1 or (has_switched and message.number > last_number)
        if not is_next or not (message.dataset_rows and message.least):
            return f"it asked for rows with number {message.number} after {last_number}, of {message.dataset_rows} rows"
        if share is not None and len(share.unread) > UNREAD_MAX:
            return f"it asked for rows again and again without reading them ({len(share.unread)} ranges)"
        refusal = self._compare_with_others(member, message) if message.number == 1 else None
        if refusal is not None:
            self._ctx.notice(refusal)
            self._ctx.send(member.stream, RowsGranted(message.number, fault=refusal, loader=message.loader))
            return None
        source = None
        if share is not None and has_switched:
            self._ctx.write_rows(member.session, share.seen._replace(leased=message.switched_at))
            free_rows(self._ctx, member)
        elif share is not None:
            source = self.ledger.sources.get(share.source)
        if source is None:
            source = self._find_or_add_source(member, message)
        self._grant(member, message, source.number)
        return None

    def _grant(self, member: Member, message: RowsRequest, source: int) -> None:
        """Choose a lease from data set number `source`, record it on the tape, and send it."""
        member.data.rows_request = message
        member.data.identity = source
        ranges = self._choose_ranges(source, message.wanted, min(message.least, MINIMUM_LEASE_CAP))
        line = DataLine(self._ctx.now_ns, member.session, message.number, source, ranges, message.loader)
        self._ctx.write(line, sync=True)
        if self._roster.is_excluded(member):
            free_rows(self._ctx, member)
        self._send_lease(member)

    def _send_lease(self, member: Member) -> None:
        share = self.ledger.held[member.session]
        growth = self.ledger.sources[share.source].growth
        self._ctx.send(member.stream, RowsGranted(share.number, share.granted, "", share.loader, growth))

    def _choose_ranges(self, number: int, wanted: int, least: int) -> tuple[RowRange, ...]:
        """Choose a lease. If an epoch is about to end, first take its unread rows back from offline learners."""
        ledger = self.ledger
        rows = ledger.sources[number].rows
        lease_end = ledger.sources[number].next + least
        run_end = int(self._ctx.plan.length.epochs * rows)
        is_last_epoch_over = 0 < run_end <= lease_end
        # Positions keep counting across epochs. Take back the unread rows of all epochs before the one in which this
        # lease ends. At the end of the run, take back all unread rows.
        free_before = lease_end if is_last_epoch_over else lease_end // rows * rows
        for member in self._roster:
            share = ledger.held.get(member.session)
            if not member.ready and share is not None and share.source == number:
                free_rows(self._ctx, member, free_before)
        return choose_rows(ledger.sources[number], wanted, least, len(self._roster.ready()), run_end)

    # ------------------------------------------------------------ identity

    def _find_or_add_source(self, member: Member, message: RowsRequest) -> RowSource:
        """Return the data set that a request describes, and add it to the ledger if it is new.

        A data set that extends a known one inherits its position. If a script's first loader has nearly the length of a
        known data set, the two count as the same.
        """
        rows = message.dataset_rows
        newest_first = list(reversed(self.ledger.sources.values()))
        fingerprint = _without_floats(message.fingerprint)
        for source in newest_first:
            if source.rows == rows and _difference(fingerprint, source.fingerprint) is None:
                return source
        new = RowSource(max(self.ledger.sources, default=0) + 1, rows, message.fingerprint)
        shorter = [source for source in newest_first if _has_grown(source, new)]
        similar_length = [
            source for source in newest_first if source.rows != rows and _is_similar_length(rows, source.rows)
        ]
        is_first_loader = not message.loader
        if shorter:
            new = _with_position_of(shorter[0], new)
            change = f"grew by {rows - shorter[0].rows:,} rows; the run keeps its position"
        elif similar_length and is_first_loader:
            return similar_length[0]
        else:
            change = "is new to the run, so rows that were also in its earlier data will be read again"
        if newest_first and not (member.is_founder and message.number == 1):
            self._ctx.notice(f"the data set of learner {member.session.name} {change}")
        in_use = {share.source for share in self.ledger.held.values()}
        oldest = newest_first[ROW_SOURCES_MAX - 1 :]
        forgotten = tuple(source.number for source in oldest if source.number not in in_use)
        self._ctx.write(RowSourceLine(self._ctx.now_ns, new, forgotten))
        return new

    def _compare_with_others(self, member: Member, message: RowsRequest) -> str | None:
        """Compare a new learner's data with another learner's. Return the reason if it must be refused.

        Lesser differences get a notice. Only the start of a run is strict, because later the user may be changing the
        data site by site.
        """
        other = self._find_reader()
        if other is None:
            return None
        ours = f"learner {member.session.name}"
        theirs = f"learner {other.session.name}"
        names = (member.session.name, other.session.name)
        other_request = other.data.rows_request
        if other_request is None:  # The other learner's request went to an earlier syncer.
            source = self.ledger.sources[self.ledger.held[other.session].source]
            other_request = replace(message, dataset_rows=source.rows, fingerprint=source.fingerprint)
        lengths = f"{ours} has {message.dataset_rows:,} rows of data, but {theirs} has {other_request.dataset_rows:,}"
        if not _is_similar_length(message.dataset_rows, other_request.dataset_rows):
            return f"{lengths}; {SAME_DATA}" if member.is_founder and not other_request.loader else None
        if other_request.dataset_rows != message.dataset_rows:
            text = f"{lengths}, {INDEPENDENT}; prepare the same files with the same num_proc everywhere"
            self._ctx.notice(text, WASTED, names)
        elif difference := _difference(message.fingerprint, other_request.fingerprint):
            fault = f"{ours} has other data than {theirs} in {difference}; {SAME_DATA}"
            integers_differ = _difference(_without_floats(message.fingerprint), other_request.fingerprint) is not None
            if message.strict and member.is_founder and integers_differ:
                return fault
            self._ctx.notice(fault, WASTED, names)
            for learner in (member, other):  # Either may have the wrong data.
                self._ctx.send(learner.stream, Advice(fault))
        elif other_request.order != message.order:
            self._ctx.notice(
                f"{ours} and {theirs} order their data differently, {INDEPENDENT}; give all the same batch size, "
                "accumulation, number of GPUs and seed",
                WASTED,
                names,
            )
        return None

    def _find_reader(self) -> Member | None:
        """Return a learner to compare data with: a connected one, or else one that has reported to this syncer."""
        readers = [member for member in self._roster if member.session in self.ledger.held]
        seen = [member for member in readers if member.stream is not None or member.pace.echo_at_ns]
        return min(seen, key=lambda member: member.stream is None, default=None)


def _is_similar_length(rows: int, other_rows: int) -> bool:
    return abs(rows - other_rows) <= LENGTH_TOLERANCE * other_rows


def _without_floats(fingerprint: Fingerprint) -> Fingerprint:
    """Return a fingerprint without its floating-point fields."""
    return tuple((name, hashes) for name, hashes in fingerprint if not name.startswith(FLOATS))


def _only_samples(fingerprint: Fingerprint, indices: list[int]) -> Fingerprint:
    """Return a fingerprint with only these of its sampled rows."""
    fields = []
    for name, hashes in fingerprint:
        fields.append((name, bytes(hashes[index] for index in indices if index < len(hashes))))
    return tuple(fields)


def _has_grown(old: RowSource, new: RowSource) -> bool:
    """Return whether a data set begins with the rows of another."""
    if not old.rows < new.rows < ROWS_MAX or len(old.growth) >= GROWTHS_MAX:
        return False
    if old.next // old.rows * new.rows > COUNT_MAX:  # Positions must stay within 64 bits.
        return False
    shared_samples = [index for index, row in enumerate(fingerprint_rows(new.rows)) if row < old.rows]
    ours = _only_samples(new.fingerprint, shared_samples)
    theirs = _only_samples(old.fingerprint, shared_samples)
    shared_fields = dict(ours).keys() & dict(theirs).keys()
    is_comparable = len(shared_samples) >= COMPARED_MIN and bool(shared_fields)
    return is_comparable and _difference(ours, theirs) is None


def _with_position_of(old: RowSource, new: RowSource) -> RowSource:
    """Give a grown data set the position of the old one. Its new rows are mixed into the rest of the epoch."""
    epoch, start = divmod(old.next, old.rows)
    epoch_start = epoch * old.rows
    shift = epoch * (new.rows - old.rows)
    free = [rows for rows in old.free if rows.stop > epoch_start]
    shifted = tuple(RowRange(max(rows.start, epoch_start) + shift, rows.stop + shift) for rows in free)
    earlier_growth = [growth for growth in old.growth if growth.epoch == epoch]
    return new._replace(next=old.next + shift, free=shifted, growth=(*earlier_growth, Growth(epoch, old.rows, start)))


def _difference(ours: Fingerprint, theirs: Fingerprint) -> str | None:
    """Describe the first field in which two data sets differ, if there is one."""
    their_fields = dict(theirs)
    for name, hashes in ours:
        pairs = list(zip(hashes, their_fields.get(name, b""), strict=False))
        different = sum(1 for our_hash, their_hash in pairs if our_hash != their_hash)
        if different > DIFFERENT_MAX * len(pairs):
            return f"{different} of {len(pairs)} rows (field {name!a})"
    return None
