"""Messages with which a learner leases the files of its streams (R48).

A *source* is a list of files. A file is known by a hash of its name, because paths differ between sites and URLs may
hold secrets. A *reader* is a process that reads: a rank, or a worker of its loader.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.common.limits import Count

FILES_MAX, SOURCES_MAX = 2**18, 256
"""Limits on one learner's data."""
NAME_BYTES, PROBES_MAX = 6, 4
PARTS = 2**20
"""A file can be divided into this many parts. Each holds samples from all over the file."""
PIECES_MAX, LEASE_PIECES_MAX = 2**17, 1024
"""Pieces that one session may hold, and pieces of one lease."""
READ = 2**40
"""The offset of a piece that is read to its end."""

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


PieceKey = tuple[int, int, int, int]
"""The first four fields of a piece, which identify it."""
Pieces = Annotated[tuple[Piece, ...], Meta(max_length=PIECES_MAX)]
Lease = Annotated[tuple[Piece, ...], Meta(max_length=LEASE_PIECES_MAX)]


class Source(NamedTuple):
    """[key, names, probes, readers, weight, shuffles, splits]: a source as one learner has it.

    key: the learner's number for it. names: the hashes of its files' names, in their order.
    probes: name and checksum of the first sample of a few files, because two sources may use the same names.
    weight: its share of a mix. splits: whether a part of a file can be read.
    """

    key: Count
    names: Annotated[bytes, Meta(max_length=FILES_MAX * NAME_BYTES)]
    probes: Probes = ()
    readers: Annotated[int, Meta(ge=1, le=PIECES_MAX)] = 1
    weight: float = 1.0
    shuffles: bool = False
    splits: bool = True


class Want(NamedTuple):
    """[key, wanted, least, piece_max, file_samples, epochs]: asks for one reader's next lease. Sizes are in parts.

    file_samples: samples in a file; 0 if that is unknown. epochs: passes over the source after which the run ends;
    0 if it does not end with the data.
    """

    key: Count
    wanted: Count
    least: Count = 0
    piece_max: Annotated[int, Meta(ge=1, le=PARTS)] = PARTS
    file_samples: Count = 0
    epochs: Count = 0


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


@dataclass(frozen=True, slots=True)
class FilesGranted:
    """Answer to FilesRequest, with a lease for each want. A lease is empty if no file is free."""

    number: int
    leases: Annotated[tuple[Lease, ...], Meta(max_length=PIECES_MAX)] = ()
    needs_sources: bool = False
    """The syncer has restarted. Repeat the request with `sources`; if it had no wants, send them with the next one."""
    fault: str = ""
    """Why this learner cannot share the run's data."""


def names_in(names: bytes) -> list[int]:
    """Return the hashes in `Source.names`."""
    return [int.from_bytes(names[at : at + NAME_BYTES]) for at in range(0, len(names), NAME_BYTES)]


def joined_names(names: list[int]) -> bytes:
    """Return hashes as `Source.names`."""
    return b"".join(name.to_bytes(NAME_BYTES) for name in names)


def lease_pieces_max(files: int) -> int:
    """Return the most pieces in a lease of a source with this many files. A tiny source lasts several epochs."""
    return min(LEASE_PIECES_MAX, 2 * files + 16)
