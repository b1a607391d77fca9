"""The state of the ledgers of rows and files, as a checkpoint and the head of a tape file hold it."""

from __future__ import annotations

from typing import NamedTuple

from atoll.protocol.file_messages import Piece
from atoll.protocol.messages import Fingerprint, Growth, RowRange, RowsRead, SessionId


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
    source: int
    loader: int


class RowSource(NamedTuple):
    """A data set with random access, and the run's position in it."""

    number: int
    rows: int
    fingerprint: Fingerprint = ()
    next: int = 0
    """First position that was never leased."""
    free: tuple[RowRange, ...] = ()
    """Earlier positions that were returned."""
    growth: tuple[Growth, ...] = ()


class FileSource(NamedTuple):
    """The files that a source has ever had, as in `protocol.file_messages.Source`. A rollback does not undo this."""

    number: int
    names: bytes
    probes: tuple[tuple[int, int], ...]


class FilePosition(NamedTuple):
    """The run's position in a source of files."""

    source: int
    epoch: int = 0
    taken: bytes = b""
    """One bit for each of the source's files: whether any part of it was leased in this epoch."""
    free: tuple[Piece, ...] = ()
    """Pieces of taken files that nobody has leased."""


class HeldFiles(NamedTuple):
    """The unread pieces of one session, and the answer to its newest request."""

    session: SessionId
    number: int
    granted: tuple[tuple[Piece, ...], ...]
    pieces: tuple[Piece, ...]


class FileState(NamedTuple):
    """The outcomes of all files up to this line."""

    positions: tuple[FilePosition, ...] = ()
    held: tuple[HeldFiles, ...] = ()


class DataState(NamedTuple):
    """The outcomes of all rows and files up to this line."""

    sources: tuple[RowSource, ...] = ()
    held: tuple[HeldRows, ...] = ()
    read_once: int = 0
    repeated: int = 0
    files: FileState = FileState()
    catalog: tuple[FileSource, ...] = ()
    """Empty in a checkpoint, because it can be large."""


NO_DATA = DataState()
