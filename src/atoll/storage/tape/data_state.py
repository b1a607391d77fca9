"""The state of the data ledger, as a checkpoint and the head of a tape file hold it."""

from typing import NamedTuple

from atoll.protocol.data_messages import PARTS, ROWS_MAX, Fingerprint, Growth, Piece, StreamLayout
from atoll.protocol.messages import Draw, SessionId


class CatalogEntry(NamedTuple):
    """A source, with all blocks that it has ever had. A rollback does not remove any."""

    number: int
    names: bytes
    """The hashes of the blocks' names, concatenated."""
    probes: tuple[tuple[int, int], ...] = ()
    """For a few files, the hash of the name and a checksum of the first sample. They identify a source of files."""
    rows: int = 0
    """Length of a data set, or 0 for files. With the fingerprint, it identifies the data set."""
    fingerprint: Fingerprint = ()
    growth: tuple[Growth, ...] = ()
    layout: StreamLayout | None = None
    windows: tuple[tuple[int, Fingerprint], ...] = ()
    """The later windows of a stream, each with the number of its first batch."""
    unreadable: tuple[int, ...] = ()
    """Names of files that a site could not read. Sites may remove these from their lists without a new plan."""

    @property
    def is_stream(self) -> bool:
        """Whether its rows are the numbered batches of a stream."""
        return self.rows == ROWS_MAX

    @property
    def block_parts(self) -> int:
        """Number of parts in each block."""
        return self.rows or PARTS


class StoredPosition(NamedTuple):
    """The run's position in a source."""

    source: int
    epoch: int = 0
    taken: bytes = b""
    """One bit for each of the source's blocks: whether any part of it was leased in this epoch."""
    free: tuple[Piece, ...] = ()
    """Pieces of the `taken` blocks that are neither leased nor read."""


class StoredLeases(NamedTuple):
    """The unread pieces of one session, and the answer to its newest request."""

    session: SessionId
    number: int
    granted: tuple[tuple[Piece, ...], ...]
    pieces: tuple[Piece, ...]


class PlannedSource(NamedTuple):
    """A source, as an accepted script has listed it."""

    number: int
    files: bytes
    """One bit for each of the source's blocks: whether the list has it."""
    weight: float


class DataPlan(NamedTuple):
    """The data with which a script may begin."""

    sources: tuple[PlannedSource, ...] = ()
    setters: tuple[str, ...] | None = None
    """Set by the owner: the learners of which the first to list its data replaces `sources`. Empty: any learner."""


class DataState(NamedTuple):
    """The run's position in each source, and each session's leases."""

    positions: tuple[StoredPosition, ...] = ()
    held: tuple[StoredLeases, ...] = ()
    catalog: tuple[CatalogEntry, ...] = ()
    """Checkpoints leave the catalog empty, because it can be large."""
    draws: tuple[tuple[Draw, float], ...] = ()
    """The passes that were read in each independent order."""
    unused: int = 0
    """Keeps the position of a field that version 0.12 has stored."""
    plan: DataPlan = DataPlan()


NO_DATA = DataState()
