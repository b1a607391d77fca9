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
    """Number of the session's newest lease request."""
    granted: tuple[RowRange, ...] = ()
    """The ranges that were granted for the newest request."""
    unread: list[LeasedRows] = field(default_factory=list)
    """Ranges in reading order."""
    seen: RowsRead = NO_ROWS
    """Counts of the rows that the session has read, according to the tape."""
    source: int = 0
    """Number of the data set that the session reads."""
    loader: int = 0
    """Identifies its data loader. A new loader will not read the leases of the old one."""


def choose_rows(source: RowSource, wanted: int, least: int, ready: int, run_end: int = 0) -> tuple[RowRange, ...]:
    """Choose the rows of a lease, lowest positions first.

    A lease takes at most 1/(2 * ready) of the rest of the epoch, so that all learners reach the epoch's end at about
    the same time. Near the end of the run, leases shrink sooner: rows that a slow learner still holds then are never
    read, and faster learners may yet join.

    Args:
        source: The data set.
        wanted: The number of rows that the learner asks for.
        least: The number of rows that it needs, however little is left of the epoch.
        ready: The number of learners that share the data.
        run_end: The position at which the run ends; 0 if it has none.
    """
    learners = max(1, ready)
    first = source.free[0].start if source.free else source.next
    epoch_end = (first // source.rows + 1) * source.rows
    fair_share = _count_free_below(source, epoch_end) // (2 * learners)
    if run_end:
        fair_share = min(fair_share, _count_free_below(source, run_end) // (8 * learners))
    missing = min(wanted, max(least, fair_share))

    never_leased = RowRange(source.next, source.next + missing)
    candidates = [*source.free[: RANGES_MAX - 1], never_leased]
    chosen: list[RowRange] = []
    for start, stop in candidates:
        count = min(missing, stop - start)
        if count:
            chosen.append(RowRange(start, start + count))
        missing -= count
    return tuple(chosen)


def _count_free_below(source: RowSource, end: int) -> int:
    """Return the number of positions below `end` that can still be leased."""
    never_leased = max(0, end - source.next)
    returned = sum(min(stop, end) - start for start, stop in source.free if start < end)
    return never_leased + returned


def _remove_from_free(source: RowSource, leased: RowRange) -> RowSource:
    """Return a copy of the source in which the `leased` range is no longer free.

    The range comes from `choose_rows`, so it starts at `source.next` or at the start of a free range.
    """
    if leased.start >= source.next:
        return source._replace(next=leased.stop)
    free = []
    for start, stop in source.free:
        new_start = leased.stop if start == leased.start else start
        if new_start < stop:
            free.append(RowRange(new_start, stop))
    return source._replace(free=tuple(free))


class DataLedger:
    """State of every row: free, leased to one session, or read. `DataState` describes the attributes."""

    def __init__(self, state: DataState = NO_DATA) -> None:
        self.sources = {source.number: source for source in state.sources}
        self.files = FileLedger(state.files, state.catalog)
        self.read_once = state.read_once
        self.repeated = state.repeated
        self.held = {
            rows.session: _SessionLeases(
                rows.number, rows.granted, list(rows.unread), rows.seen, rows.source, rows.loader
            )
            for rows in state.held
        }

    def state(self) -> DataState:
        """Return the whole ledger in its stored form, for the head of a tape file."""
        held_rows = tuple(
            HeldRows(session, held.number, held.granted, tuple(held.unread), held.seen, held.source, held.loader)
            for session, held in sorted(self.held.items())
        )
        return DataState(
            sources=tuple(self.sources.values()),
            held=held_rows,
            read_once=self.read_once,
            repeated=self.repeated,
            files=self.files.state(),
            catalog=tuple(self.files.catalog.values()),
        )

    def release(self) -> DataState:
        """Free the unread rows and files of all sessions, and return the state for a checkpoint."""
        for session in self.held:
            self._free_rows(session)
        self.held.clear()
        for session in list(self.files.held):
            self.files.end_session(session)
        return self.state()._replace(catalog=())

    def unread_below(self, source: RowSource, end: int) -> int:
        """Return the number of positions below `end` that nobody has read."""
        count = _count_free_below(source, end)
        for held in self.held.values():
            if held.source != source.number:
                continue
            for rows in held.unread:
                if not rows.withdrawn:  # Withdrawn rows were counted as free.
                    count += max(0, min(rows.stop, end) - rows.start)
        return count

    def rows_read(self, session: SessionId) -> RowsRead:
        """Return the rows that a session has read, according to its newest line."""
        held = self.held.get(session)
        return NO_ROWS if held is None else held.seen

    def has_unread(self, session: SessionId, before: int) -> bool:
        """Return whether a session has unread rows at positions below `before`."""
        held = self.held.get(session)
        if held is None:
            return False
        return any(rows.start < before and not rows.withdrawn for rows in held.unread)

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
                self._count_read(record.session, record.rows)
            case DataReturnLine():
                self._free_rows(record.session, record.before)
            case SessionEndLine():
                self._free_rows(record.session)
                self.held.pop(record.session, None)

    def _lease(self, line: DataLine) -> None:
        """Move the granted rows to the session. If its data set or loader has changed, free its old rows first."""
        held = self.held.setdefault(line.session, _SessionLeases())
        if held.source != line.source or held.loader != line.loader:
            self._free_rows(line.session)
            held.source = line.source
            held.loader = line.loader
            held.unread = []
        for rows in line.ranges:
            self.sources[line.source] = _remove_from_free(self.sources[line.source], rows)
            held.unread.append(LeasedRows(rows.start, rows.stop))
        held.number = line.number
        held.granted = line.ranges

    def _count_read(self, session: SessionId, totals: RowsRead) -> None:
        """Count the rows that a session has read since its last line. It reads them in the order of their leases."""
        held = self.held.get(session)
        if held is None or totals.leased < held.seen.leased:
            return
        uncounted = totals.leased - held.seen.leased
        self.repeated += totals.repeated - held.seen.repeated
        held.seen = totals
        while uncounted and held.unread:
            oldest = held.unread.pop(0)
            count = min(uncounted, oldest.stop - oldest.start)
            if oldest.start + count < oldest.stop:
                held.unread.insert(0, oldest._replace(start=oldest.start + count))
            if oldest.withdrawn:
                self.repeated += count
            else:
                self.read_once += count
            uncounted -= count

    def _free_rows(self, session: SessionId, before: int | None = None) -> None:
        """Free a session's unread rows, or only the ranges that start below `before`.

        The ranges stay in the session's list, marked as withdrawn, because an offline learner goes on reading them.
        """
        held = self.held.get(session)
        if held is None or held.source not in self.sources:
            return
        source = self.sources[held.source]
        free = list(source.free)
        for index, rows in enumerate(held.unread):
            is_selected = before is None or rows.start < before
            if is_selected and not rows.withdrawn:
                free.append(RowRange(rows.start, rows.stop))
                held.unread[index] = rows._replace(withdrawn=True)
        self.sources[held.source] = source._replace(free=tuple(sorted(free)))
