"""Records which learner reads which rows of the data set, from the lines of the tape.

Positions count over all epochs: `p` belongs to epoch `p // rows`. learner/data/permutation.py maps it to a row.

    free -> leased -> read                     or: leased -> free, when a session ends or is offline for too long

Every change is a line on the tape, so a restarted syncer continues with the same leases.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass, field

from atoll.protocol.messages import NO_ROWS, RANGES_MAX, RowRange, RowsRead, SessionId
from atoll.storage.tape.data_state import NO_DATA, DataState, HeldRows, LeasedRows
from atoll.storage.tape.records import (
    DataLine,
    DataReadLine,
    DataReturnLine,
    Record,
    SessionEndLine,
)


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


class DataLedger:
    """State of every row: free, leased to one session, or read. `read_once` and `repeated` count over the whole run."""

    def __init__(self, state: DataState = NO_DATA) -> None:
        self.rows, self.next = state.rows, state.next
        """Length of the data set; 0 until a learner has named it."""
        self.free = list(state.free)
        self.read_once, self.repeated = state.read_once, state.repeated
        self.shares = {
            held.session: _SessionLeases(held.number, held.granted, list(held.unread), held.seen) for held in state.held
        }

    def state(self) -> DataState:
        """Return everything, for the head of a tape file."""
        held = tuple(
            HeldRows(session, share.number, share.granted, tuple(share.unread), share.seen)
            for session, share in sorted(self.shares.items())
        )
        return DataState(self.rows, self.next, tuple(self.free), held, self.read_once, self.repeated)

    def release(self) -> DataState:
        """Free the unread rows of all sessions, and return the state without them."""
        for session in self.shares:
            self._return(session)
        self.shares.clear()
        return self.state()

    def use(self, rows: int) -> None:
        """Set the length of the shared data set. A different length starts a new epoch."""
        if rows != self.rows:
            self.rows, self.free = rows, []
            self.next = -(-self.next // rows) * rows

    # ------------------------------------------------------------ decisions

    def offer(self, wanted: int, least: int, ready: int, run_end: int = 0) -> tuple[RowRange, ...]:
        """Choose rows for a learner, lowest positions first, without changing anything.

        Up to `wanted` rows, and at most 1/(2 * ready) of what is left of the epoch, so that all learners reach its end
        at about the same time; but never less than `least`. Rows that are unread at the position `run_end` stay unread,
        so leases shrink sooner there: faster learners may yet join.
        """
        first = self.free[0].start if self.free else self.next
        share = self._free_below((first // self.rows + 1) * self.rows) // (2 * max(1, ready))
        if run_end:
            share = min(share, self._free_below(run_end) // (8 * max(1, ready)))
        missing = min(wanted, max(least, share))
        found: list[RowRange] = []
        for each in (*self.free[: RANGES_MAX - 1], RowRange(self.next, self.next + missing)):
            taken = min(missing, each.stop - each.start)
            if taken:
                found.append(RowRange(each.start, each.start + taken))
            missing -= taken
        return tuple(found)

    def _free_below(self, end: int) -> int:
        return max(0, end - self.next) + sum(min(stop, end) - start for start, stop in self.free if start < end)

    def unread_below(self, end: int) -> int:
        """Return the number of positions below `end` that nobody has read."""
        leased = (each for share in self.shares.values() for each in share.unread if not each.withdrawn)
        return self._free_below(end) + sum(max(0, min(each.stop, end) - each.start) for each in leased)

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
        match record:
            case DataLine():
                self.use(record.rows)
                for each in record.ranges:
                    self._take(each)
                share = self.shares.setdefault(record.session, _SessionLeases())
                share.number, share.granted = record.number, record.ranges
                share.unread += [LeasedRows(each.start, each.stop) for each in record.ranges]
            case DataReadLine():
                self._read(record.session, record.rows)
            case DataReturnLine():
                self._return(record.session, record.before)
            case SessionEndLine():
                self._return(record.session)
                self.shares.pop(record.session, None)

    def _take(self, taken: RowRange) -> None:
        if taken.start >= self.next:
            self.next = taken.stop
            return
        for index, each in enumerate(self.free):
            if each.start == taken.start:  # `offer` takes ranges from their start on
                self.free[index : index + 1] = [RowRange(taken.stop, each.stop)] if taken.stop < each.stop else []
                return

    def _read(self, session: SessionId, rows: RowsRead) -> None:
        """Count what a session has read since its last line, in the order in which it was leased."""
        share = self.shares.get(session)
        if share is None:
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
        if share is None:
            return
        for index, each in enumerate(share.unread):
            if not each.withdrawn and (before is None or each.start < before):
                insort(self.free, RowRange(each.start, each.stop))
                share.unread[index] = each._replace(withdrawn=True)
