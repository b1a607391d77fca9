"""The state of `storage.tape.data_ledger`, as the head of a tape file holds it."""

from __future__ import annotations

from typing import NamedTuple

from atoll.protocol.messages import RowRange, RowsRead, SessionId


class LeasedRows(NamedTuple):
    """Positions that a session may read. withdrawn: others may read them too."""

    start: int
    stop: int
    withdrawn: bool = False


class HeldRows(NamedTuple):
    """The leases of one session, and the rows that it has read."""

    session: SessionId
    number: int
    granted: tuple[RowRange, ...]
    unread: tuple[LeasedRows, ...]
    seen: RowsRead


class DataState(NamedTuple):
    """The outcomes of all rows up to this line."""

    rows: int = 0
    next: int = 0
    free: tuple[RowRange, ...] = ()
    held: tuple[HeldRows, ...] = ()
    read_once: int = 0
    repeated: int = 0


NO_DATA = DataState()
