"""The state of the ledgers of rows and files, as a checkpoint and the head of a tape file hold it."""

from __future__ import annotations

from typing import NamedTuple

from atoll.protocol.file_messages import Piece
from atoll.protocol.messages import Fingerprint, Growth, RowRange, RowsRead, SessionId


class LeasedRows(NamedTuple):
    """Positions that a session may read."""

    start: int
    stop: int
    withdrawn: bool = False
    """Whether the rows were freed for other learners. If this session still reads them, they count as repeated."""


class HeldRows(NamedTuple):
    """The leases of one session, and the rows that it has read."""

    session: SessionId
    number: int
    """Number of the session's newest lease request."""
    granted: tuple[RowRange, ...]
    """The ranges that were granted for the newest request."""
    unread: tuple[LeasedRows, ...]
    seen: RowsRead
    """Counts of the rows that the session has reported as read."""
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
    """Positions below `next` that were returned unread, and can be leased again."""
    growth: tuple[Growth, ...] = ()


class CatalogEntry(NamedTuple):
    """All files that a source has ever had. A rollback does not remove any."""

    number: int
    names: bytes
    """The hashes of the files' names, concatenated."""
    probes: tuple[tuple[int, int], ...]
    """For a few files, the hash of the name and a checksum of the first sample. They identify the source."""


class FilePosition(NamedTuple):
    """The run's position in a source of files."""

    source: int
    epoch: int = 0
    taken: bytes = b""
    """One bit for each of the source's files: whether any part of it was leased in this epoch."""
    free: tuple[Piece, ...] = ()
    """Pieces of the `taken` files that are neither leased nor read."""


class HeldFiles(NamedTuple):
    """The unread pieces of one session, and the answer to its newest request."""

    session: SessionId
    number: int
    granted: tuple[tuple[Piece, ...], ...]
    pieces: tuple[Piece, ...]


class FileState(NamedTuple):
    """The run's position in each source of files, and each session's leases."""

    positions: tuple[FilePosition, ...] = ()
    held: tuple[HeldFiles, ...] = ()


class DataState(NamedTuple):
    """The run's position in all its data, and each session's leases."""

    sources: tuple[RowSource, ...] = ()
    held: tuple[HeldRows, ...] = ()
    read_once: int = 0
    """Number of rows that were read under a valid lease."""
    repeated: int = 0
    """Number of rows that were read without a valid lease. Another learner may read the same rows."""
    files: FileState = FileState()
    catalog: tuple[CatalogEntry, ...] = ()
    """The files of each source. Checkpoints leave the catalog empty, because it can be large."""


NO_DATA = DataState()
