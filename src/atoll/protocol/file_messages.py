"""Messages with which a learner leases the files of its streams (R48).

A *source* is a list of files. A file is known by a hash of its name, because paths differ between sites and URLs may
hold secrets. A *reader* is a process that reads: a rank, or a worker of its loader.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.common.limits import Count

FILES_MAX = 2**18
SOURCES_MAX = 256
"""Limits on one learner's data."""
NAME_BYTES = 6
PROBES_MAX = 4
PARTS = 2**20
"""A file can be divided into this many parts. Each holds samples from all over the file."""
PIECES_MAX = 2**17
LEASE_PIECES_MAX = 1024
"""Pieces that one session may hold, and pieces of one lease."""
READ = 2**40
"""The offset of a piece that is read to its end."""
UNREADABLE_MAX = 4096
"""Unreadable files that a learner lists. That is more than a run may skip."""
FILE_TEXT_MAX = 160

Part = Annotated[int, Meta(le=PARTS)]
Probes = Annotated[tuple[tuple[Count, Count], ...], Meta(max_length=PROBES_MAX)]


class Piece(NamedTuple):
    """[source, epoch, file, start, stop, offset]: parts `start` to `stop` of a file, without its first samples.

    source: the syncer's number for it. epoch: that of the source. file: the hash of its name.
    """

    source: Count
    epoch: Count
    file: Count
    start: Part = 0
    stop: Part = PARTS
    offset: Annotated[int, Meta(le=READ)] = 0

    @property
    def key(self) -> tuple[int, int, int, int]:
        """The fields that identify the piece while it is read."""
        return self.source, self.epoch, self.file, self.start


PieceKey = tuple[int, int, int, int]
"""The first four fields of a piece, which identify it."""
Pieces = Annotated[tuple[Piece, ...], Meta(max_length=PIECES_MAX)]
Lease = Annotated[tuple[Piece, ...], Meta(max_length=LEASE_PIECES_MAX)]


class Access(IntEnum):
    """How a reader gets a part of a file."""

    WHOLE = 0
    """It cannot, because the script reads the file itself."""
    SEQUENTIAL = 1
    """It reads the whole file, and drops the other parts."""
    RANDOM = 2
    """It reads only its part."""


class Source(NamedTuple):
    """[key, names, probes, readers, weight, shuffles, access, width]: a source as one learner has it.

    key: the learner's number for it. names: the hashes of its files' names, in their order.
    probes: name and checksum of the first sample of a few files, because two sources may use the same names.
    weight: its share of a mix. width: files that a reader reads at once.
    """

    key: Count
    names: Annotated[bytes, Meta(max_length=FILES_MAX * NAME_BYTES)]
    probes: Probes = ()
    readers: Annotated[int, Meta(ge=1, le=PIECES_MAX)] = 1
    weight: float = 1.0
    shuffles: bool = False
    access: Access = Access.SEQUENTIAL
    width: Count = 1

    @property
    def files(self) -> int:
        """Number of its files."""
        return len(self.names) // NAME_BYTES


class Want(NamedTuple):
    """[key, lead_parts, file_samples, epochs, is_trial]: asks for one reader's next lease. The syncer sizes it.

    lead_parts: data that the reader uses while a request is on its way. file_samples: samples in a file. Both are 0
    while unknown. epochs: passes over the source after which the run ends; 0 if it does not end with the data.
    is_trial: asks for a short lease, from which the reader measures its files.
    """

    key: Count
    lead_parts: Count = 0
    file_samples: Count = 0
    epochs: Count = 0
    is_trial: bool = False


class UnreadableFile(NamedTuple):
    """[key, file, label, error, is_damaged]: a file on which a learner has failed (R49).

    key: that of its source. file: the hash of its name. label: its name for people. error: why the second try failed;
    None until then. is_damaged: the cause is the file itself, not the network or the permissions.
    """

    key: Count
    file: Count
    label: Annotated[str, Meta(max_length=FILE_TEXT_MAX)]
    error: Annotated[str, Meta(max_length=FILE_TEXT_MAX)] | None = None
    is_damaged: bool = False

    @property
    def is_confirmed(self) -> bool:
        """Whether a second try has failed too."""
        return self.error is not None


@dataclass(frozen=True, slots=True)
class FilesRequest:
    """Reports how far the leased pieces are read, and asks for more."""

    number: int
    """Counts from 1 in each session. The same number gets the same answer."""
    wants: Annotated[tuple[Want, ...], Meta(max_length=PIECES_MAX)] = ()
    read: Pieces = ()
    """Pieces with a new offset."""
    returned: Pieces = ()
    """Pieces that the learner will not read on."""
    sources: Annotated[tuple[Source, ...], Meta(max_length=SOURCES_MAX)] = ()
    """All sources that the learner reads; empty if the syncer already has them."""
    unreadable: Annotated[tuple[UnreadableFile, ...], Meta(max_length=UNREADABLE_MAX)] | None = None
    """All files that the learner cannot read; None if the syncer already has this list."""
    samples: Count = 0
    unleased_samples: Count = 0
    """Samples that its readers have read in all, and without a lease."""


@dataclass(frozen=True, slots=True)
class FilesGranted:
    """Answer to FilesRequest, with a lease for each want. A lease is empty if no file is free."""

    number: int
    leases: Annotated[tuple[Lease, ...], Meta(max_length=PIECES_MAX)] = ()
    needs_sources: bool = False
    """The syncer has restarted. Repeat the request with `sources`; if it had no wants, send them with the next one."""
    fault: str = ""
    """Why this learner cannot share the run's data."""
    must_wait: bool = False
    """The learner must not train, because of unreadable files that the run may not skip."""
    skipped_passes: float = 0.0
    """Skipped share of an epoch that has just ended. The learner counts it as read, so that no repeats replace it."""


def names_in(names: bytes) -> list[int]:
    """Return the hashes in `Source.names`."""
    return [int.from_bytes(names[at : at + NAME_BYTES]) for at in range(0, len(names), NAME_BYTES)]


def joined_names(names: list[int]) -> bytes:
    """Return hashes as `Source.names`."""
    return b"".join(name.to_bytes(NAME_BYTES) for name in names)


def lease_pieces_max(files: int) -> int:
    """Return the most pieces in a lease of a source with this many files. A tiny source lasts several epochs."""
    return min(LEASE_PIECES_MAX, 2 * files + 16)
