"""Messages with which a learner leases its data (R16).

A *source* is a list of *blocks*, and a block consists of *parts*. A lease has *pieces*, which are ranges of parts.

    source                  its blocks                its parts
    files                   the files                 `PARTS` equal shares of a file's samples
    a data set with rows    one, its shuffled order   the positions in that order

A file is known by a hash of its name, because paths differ between sites and URLs may hold secrets. A *reader* is a
process that reads files: a rank, or a worker of its loader. For a data set, all ranks together are one reader.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.common.limits import Count

FILES_MAX = 2**18
"""Most files in one source."""
SOURCES_MAX = 256
"""Most sources of one learner."""
NAME_BYTES = 6
PROBES_MAX = 4
PARTS = 2**20
"""A file can be divided into this many parts. Each holds samples from all over the file."""
PIECES_MAX = 2**17
"""Most pieces that one session may hold."""
LEASE_PIECES_MAX = 1024
"""Most pieces in one lease."""
READ = 2**40
"""Special value of `Piece.offset`: the piece has been read completely."""
UNREADABLE_MAX = 4096
"""Most unreadable files that a learner lists. It exceeds the number that a run may skip."""
FILE_TEXT_MAX = 160
ROWS_MAX = 2**40
"""Most rows in a data set. A stream of unknown length counts as a data set with this many batches."""
ONLY_BLOCK = 0
"""Name of a data set's block."""
GROWTHS_MAX = 16
GOLDEN = (5**0.5 - 1) / 2
"""Multiples of this number, modulo 1, spread evenly. That assigns the samples of a file to its parts."""
FINGERPRINT_ROWS = 32
WINDOWS_MAX = 128
FIELDS_MAX = 16
FIELD_LENGTH_MAX = 40
FLOATS = "~"
"""Prefix of float fields in a data fingerprint. They often come from random augmentation."""
BY_ROWS = 'if indexing its data set gives its samples, pass by="rows" to learner.batches, or --divide-by rows'
BY_SEED = 'if the stream is random, or set_epoch shuffles all of it, pass by="seed", or --divide-by seed'
"""The remedies that name a stream's shortcuts."""
WAIVER = "To skip the comparison, pass verify=False, or --no-verify-data"

Part = Annotated[int, Meta(le=ROWS_MAX)]
FieldHashes = tuple[
    Annotated[str, Meta(max_length=FIELD_LENGTH_MAX)], Annotated[bytes, Meta(max_length=FINGERPRINT_ROWS)]
]
Fingerprint = Annotated[tuple[FieldHashes, ...], Meta(max_length=FIELDS_MAX)]
Probes = Annotated[tuple[tuple[Count, Count], ...], Meta(max_length=PROBES_MAX)]


class Piece(NamedTuple):
    """[source, epoch, file, start, stop, offset]: parts `start` to `stop` of a block, in one epoch of its source."""

    source: Count
    """The syncer's number for the source."""
    epoch: Count
    file: Count
    """The block: the hash of a file's name, or `ONLY_BLOCK` for a data set."""
    start: Part = 0
    stop: Part = PARTS
    offset: Annotated[int, Meta(le=READ)] = 0
    """Index in the block before which the piece's samples are already read."""

    @property
    def key(self) -> tuple[int, int, int, int]:
        """The fields that identify the piece while it is read."""
        return self.source, self.epoch, self.file, self.start

    @property
    def unread_rows(self) -> range:
        """The unread positions, if the source is a data set."""
        return range(max(self.start, self.offset), self.stop)


PieceKey = tuple[int, int, int, int]
"""The first four fields of a piece, which identify it."""
Pieces = Annotated[tuple[Piece, ...], Meta(max_length=PIECES_MAX)]
Lease = Annotated[tuple[Piece, ...], Meta(max_length=LEASE_PIECES_MAX)]


class FileAccess(IntEnum):
    """How a reader gets a part of a file."""

    WHOLE = 0
    """It can only get whole files, because the script reads them itself."""
    SEQUENTIAL = 1
    """It reads the whole file, and drops the other parts."""
    RANDOM = 2
    """It reads only its part."""


class Growth(NamedTuple):
    """[epoch, rows, start]: a data set of `rows` rows grew when the run had leased `start` positions of this epoch."""

    epoch: Count
    rows: Annotated[int, Meta(ge=1, le=ROWS_MAX)]
    start: Annotated[int, Meta(le=ROWS_MAX)]


class StreamLayout(NamedTuple):
    """[ranks, workers, batch_size, is_one_way, batches]: the properties that decide batch N of a stream."""

    ranks: Count
    workers: Count
    batch_size: Count
    """Samples in one rank's batch; 0 if the stream makes its own batches."""
    is_one_way: bool = False
    """Only in stored runs: whether version 0.11 took the fingerprint from a later start of the stream."""
    batches: Count = 0
    """Length of the loader; 0 if it has none."""


class DataSet(NamedTuple):
    """[rows, fingerprint, order, is_strict, is_first, layout]: how the syncer recognizes a data set."""

    rows: Annotated[int, Meta(ge=1, le=ROWS_MAX)]
    fingerprint: Fingerprint = ()
    """Name of each field, with a checksum byte for each of a few rows; empty if the learner's data is not compared."""
    order: Count = 0
    """Checksum of a custom sampler's order. Learners with different checksums do not divide the rows."""
    is_strict: bool = True
    """Whether the learner is refused if its data differs from the run's."""
    is_first: bool = True
    """Whether the script has opened no other data before."""
    layout: StreamLayout | None = None
    """Set for a stream, whose batches are the rows. Its fingerprint then covers its first batches."""


class StreamWindow(NamedTuple):
    """[key, first_batch, fingerprint]: some consecutive batches of a stream, which a learner has read or skipped."""

    key: Count
    """The learner's number for the stream."""
    first_batch: Count
    fingerprint: Fingerprint


class Source(NamedTuple):
    """[key, names, probes, readers, weight, shuffles, access, width, dataset, is_checked]: a listed source."""

    key: Count
    """The learner's number for the source."""
    names: Annotated[bytes, Meta(max_length=FILES_MAX * NAME_BYTES)]
    """Hashes of the files' names, in the source's order."""
    probes: Probes = ()
    """Name hash and checksum of the first sample of a few files, because two sources may use the same names."""
    readers: Annotated[int, Meta(ge=1, le=PIECES_MAX)] = 1
    weight: float = 1.0
    """The source's share of a mix."""
    shuffles: bool = False
    access: FileAccess = FileAccess.SEQUENTIAL
    width: Count = 1
    """Number of files that a reader reads at once."""
    dataset: DataSet | None = None
    """None for a source of files."""
    is_checked: bool = True
    """Whether the files must be in the run's plan: they are the script's first data, and it has not waived that."""

    @classmethod
    def of_dataset(cls, key: int, dataset: DataSet) -> Source:
        """Return the source whose only block is this data set."""
        return cls(key, joined_names([ONLY_BLOCK]), dataset=dataset)

    @property
    def must_be_planned(self) -> bool:
        """Whether the learner is refused unless the run's plan has this source."""
        if self.dataset is None:
            return self.is_checked
        return self.dataset.is_first and self.dataset.is_strict

    @property
    def files(self) -> int:
        """Number of its files."""
        return len(self.names) // NAME_BYTES


class LeaseRequest(NamedTuple):
    """[key, lead_parts, file_samples, epochs, is_trial, wanted_rows, first_row]: asks for one reader's next lease."""

    key: Count
    """The learner's number for the source."""
    lead_parts: Count = 0
    """Parts that the reader consumes while a request is on its way, or 0 while unknown. A data set's parts are its
    rows, and a lease has at least this many."""
    file_samples: Count = 0
    """Samples in one file, or 0 while unknown."""
    epochs: Count = 0
    """Passes over the source after which the run ends, or 0 if its length does not depend on the data."""
    is_trial: bool = False
    """Whether to lease only a little, from which the reader measures its files."""
    wanted_rows: Count = 0
    """The size of a lease from a data set, while enough of its epoch is left."""
    first_row: Count = 0
    """The reader of a stream has passed the batches before this one, and cannot go back."""


class UnreadableFile(NamedTuple):
    """[key, file, label, error, is_damaged]: a file on which a learner has failed (R49)."""

    key: Count
    """The learner's number for the source."""
    file: Count
    """Hash of the file's name."""
    label: Annotated[str, Meta(max_length=FILE_TEXT_MAX)]
    """The file's name for display."""
    error: Annotated[str, Meta(max_length=FILE_TEXT_MAX)] | None = None
    """Why the second try failed, or None before it."""
    is_damaged: bool = False
    """Whether the cause is the file itself, not the network or the permissions."""

    @property
    def is_confirmed(self) -> bool:
        """Whether a second try has failed too."""
        return self.error is not None


@dataclass(frozen=True, slots=True)
class DataRequest:
    """Reports how far the leased pieces are read, and asks for more."""

    number: int
    """Number of the request, from 1 in each session. A repeated number gets the same answer."""
    wants: Annotated[tuple[LeaseRequest, ...], Meta(max_length=PIECES_MAX)] = ()
    read: Pieces = ()
    """Pieces with a new offset."""
    returned: Pieces = ()
    """Pieces that the learner gives back unfinished."""
    sources: Annotated[tuple[Source, ...], Meta(max_length=SOURCES_MAX)] = ()
    """All sources that the learner reads; empty if the syncer already has them."""
    unreadable: Annotated[tuple[UnreadableFile, ...], Meta(max_length=UNREADABLE_MAX)] | None = None
    """All files that the learner cannot read; None if the syncer already has this list."""
    samples: Count = 0
    """Samples that the learner's readers have read in total."""
    unleased_samples: Count = 0
    """Samples that they have read without a lease."""
    windows: Annotated[tuple[StreamWindow, ...], Meta(max_length=WINDOWS_MAX)] = ()
    """Batches that the syncer compares with those of other learners."""
    is_private: bool = False
    """Whether the learner has data of its own, so that its sources may differ from those of the others."""


@dataclass(frozen=True, slots=True)
class DataGranted:
    """Answer to DataRequest, with one lease for each entry of its `wants`.

    A lease of files is empty if no file is free. A lease of a data set continues into the next epoch instead.
    """

    number: int
    leases: Annotated[tuple[Lease, ...], Meta(max_length=PIECES_MAX)] = ()
    needs_sources: bool = False
    """Whether the syncer has restarted and lacks `sources`. If the request asked for leases, the learner repeats it
    with the sources. Otherwise it adds them to its next request."""
    fault: str = ""
    """Why this learner cannot share the run's data."""
    must_wait: bool = False
    """The learner must not train, because of unreadable files that the run may not skip."""
    skipped_passes: float = 0.0
    """Share of the last epoch that was in skipped files. It counts as read, or the run would repeat other data."""
    growth: Annotated[tuple[Growth, ...], Meta(max_length=GROWTHS_MAX)] = ()
    """How the learner's data set has grown. This changes the order of the rest of that epoch."""
    awaits_owner: bool = False
    """Whether the run's owner can end the `fault` by confirming this data, so that the site should keep trying."""


def names_in(names: bytes) -> list[int]:
    """Return the hashes in `Source.names`."""
    return [int.from_bytes(names[at : at + NAME_BYTES]) for at in range(0, len(names), NAME_BYTES)]


def joined_names(names: list[int]) -> bytes:
    """Return hashes as `Source.names`."""
    return b"".join(name.to_bytes(NAME_BYTES) for name in names)


def lease_pieces_max(files: int) -> int:
    """Return the most pieces in a lease of a source with this many files. A lease may span several epochs."""
    return min(LEASE_PIECES_MAX, 2 * files + 16)
