"""Records which learner reads which rows of each data set, from the lines of the tape.

Positions count over all epochs: `p` belongs to epoch `p // rows`. learner/data/permutation.py maps it to a row.

    free -> leased -> read                     or: leased -> free, when a session ends or is offline for too long

Every change is a line on the tape, so a restarted syncer continues with the same leases.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.protocol.messages import NO_ROWS, RANGES_MAX, RowRange, RowsRead, SessionId
from atoll.storage.tape.data_state import NO_DATA, DataState, HeldRows, LeasedRows, RowSource
from atoll.storage.tape.file_ledger import FileLedger
from atoll.storage.tape.records import DataLine, DataReadLine, DataReturnLine, Record, RowSourceLine, SessionEndLine


@dataclass(slots=True)
class _SessionLeases:
    """Leases of one session."""

    number: int = 0
    """Number of its newest request."""
    granted: tuple[RowRange, ...] = ()
    """Answer to that request."""
    unread: list[LeasedRows] = field(default_factory=list)
    """Ranges in reading order."""
    seen: RowsRead = NO_ROWS
    """Rows read, according to its newest line."""
    source: int = 0
    loader: int = 0
    """The data set that it reads, and `RowsRequest.loader`."""


def offer(source: RowSource, wanted: int, least: int, ready: int, run_end: int = 0) -> tuple[RowRange, ...]:
    """Choose rows for a learner, lowest positions first.

    Up to `wanted` rows, and at most 1/(2 * ready) of what is left of the epoch, so that all learners reach its end
    at about the same time; but never less than `least`. Rows that are unread at the position `run_end` stay unread,
    so leases shrink sooner there: faster learners may yet join.
    """
    first = source.free[0].start if source.free else source.next
    share = _free_below(source, (first // source.rows + 1) * source.rows) // (2 * max(1, ready))
    if run_end:
        share = min(share, _free_below(source, run_end) // (8 * max(1, ready)))
    missing = min(wanted, max(least, share))
    found: list[RowRange] = []
    for each in (*source.free[: RANGES_MAX - 1], RowRange(source.next, source.next + missing)):
        taken = min(missing, each.stop - each.start)
        if taken:
            found.append(RowRange(each.start, each.start + taken))
        missing -= taken
    return tuple(found)


def _free_below(source: RowSource, end: int) -> int:
    return max(0, end - source.next) + sum(min(stop, end) - start for start, stop in source.free if start < end)


def _without(source: RowSource, taken: RowRange) -> RowSource:
    if taken.start >= source.next:
        return source._replace(next=taken.stop)
    # `offer` takes ranges from their start on.
    rest = (each._replace(start=taken.stop) if each.start == taken.start else each for each in source.free)
    return source._replace(free=tuple(each for each in rest if each.start < each.stop))


class DataLedger:
    """State of every row: free, leased to one session, or read. `read_once` and `repeated` count over the whole run."""

    def __init__(self, state: DataState = NO_DATA) -> None:
        self.sources = {source.number: source for source in state.sources}
        self.files = FileLedger(state.files, state.catalog)
        self.read_once = state.read_once
        self.repeated = state.repeated
        self.shares = {
            held.session: _SessionLeases(held.number, held.granted, list(held.unread), *held[4:]) for held in state.held
        }

    def state(self) -> DataState:
        """Return everything, for the head of a tape file."""
        held = tuple(
            HeldRows(session, share.number, share.granted, tuple(share.unread), share.seen, share.source, share.loader)
            for session, share in sorted(self.shares.items())
        )
        files = self.files.state(), tuple(self.files.catalog.values())
        return DataState(tuple(self.sources.values()), held, self.read_once, self.repeated, *files)

    def release(self) -> DataState:
        """Free all that sessions have not read, and return the state for a checkpoint."""
        for session in self.shares:
            self._return(session)
        self.shares.clear()
        for session in list(self.files.held):
            self.files.end(session)
        return self.state()._replace(catalog=())

    def unread_below(self, source: RowSource, end: int) -> int:
        """Return the number of positions below `end` that nobody has read."""
        shares = (share for share in self.shares.values() if share.source == source.number)
        leased = (each for share in shares for each in share.unread if not each.withdrawn)
        return _free_below(source, end) + sum(max(0, min(each.stop, end) - each.start) for each in leased)

    def seen(self, session: SessionId) -> RowsRead:
        """Return the rows that a session has read, according to its newest line."""
        share = self.shares.get(session)
        return share.seen if share is not None else NO_ROWS

    def has_unread(self, session: SessionId, before: int) -> bool:
        """Whether a session has unread rows at positions below `before`."""
        share = self.shares.get(session)
        return share is not None and any(each.start < before and not each.withdrawn for each in share.unread)

    # ------------------------------------------------------------ lines of the tape

    def feed(self, record: Record) -> None:
        """Process one line."""
        self.files.feed(record)
        match record:
            case RowSourceLine():
                self.sources[record.source.number] = record.source
                for number in record.forgotten:
                    del self.sources[number]
            case DataLine():
                self._lease(record)
            case DataReadLine():
                self._read(record.session, record.rows)
            case DataReturnLine():
                self._return(record.session, record.before)
            case SessionEndLine():
                self._return(record.session)
                self.shares.pop(record.session, None)

    def _lease(self, line: DataLine) -> None:
        share = self.shares.setdefault(line.session, _SessionLeases())
        if (share.source, share.loader) != (line.source, line.loader):
            self._return(line.session)
            share.source = line.source
            share.loader = line.loader
            share.unread = []
        for each in line.ranges:
            self.sources[line.source] = _without(self.sources[line.source], each)
        share.number = line.number
        share.granted = line.ranges
        share.unread += [LeasedRows(each.start, each.stop) for each in line.ranges]

    def _read(self, session: SessionId, rows: RowsRead) -> None:
        """Count what a session has read since its last line, in the order in which it was leased."""
        share = self.shares.get(session)
        if share is None or rows.leased < share.seen.leased:
            return
        new = rows.leased - share.seen.leased
        self.repeated += rows.repeated - share.seen.repeated
        share.seen = rows
        while new and share.unread:
            first = share.unread.pop(0)
            read = min(new, first.stop - first.start)
            if first.start + read < first.stop:
                share.unread.insert(0, first._replace(start=first.start + read))
            self.repeated += read * first.withdrawn
            self.read_once += read * (not first.withdrawn)
            new -= read

    def _return(self, session: SessionId, before: int | None = None) -> None:
        """Free a session's unread rows, or only those at positions below `before`."""
        share = self.shares.get(session)
        if share is None or (source := self.sources.get(share.source)) is None:
            return
        free = list(source.free)
        for index, each in enumerate(share.unread):
            if not each.withdrawn and (before is None or each.start < before):
                free.append(RowRange(each.start, each.stop))
                share.unread[index] = each._replace(withdrawn=True)
        self.sources[share.source] = source._replace(free=tuple(sorted(free)))
