"""Chooses the pieces of a lease (R48). `lease_size.py` decides how large it is."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from atoll.protocol.file_messages import PARTS, Access, Piece, Source, UnreadableFile, Want, lease_pieces_max, names_in
from atoll.storage.tape.file_ledger import FileLedger, Position
from atoll.syncer.machine.learners.lease_size import Supply, lease_files, preferred_files

NEARLY = 0.75
"""A lease or a piece with this share of its size counts as complete. The rest would cost the reading of a file."""
CANDIDATES_MAX = 16
"""Free pieces among which a lease looks for another file."""
PIECES_MIXED = 4
"""Files from which a short lease takes its parts, if its source reads several at once."""
SKIPPED_SHARE_MAX = 0.01


def may_skip(unreadable: Collection[UnreadableFile], files: int) -> bool:
    """Return whether an epoch may omit these files of a source with this many files (R49)."""
    limit = max(1, SKIPPED_SHARE_MAX * files)
    has_other_files = len(unreadable) < files
    return len(unreadable) <= limit and has_other_files and all(file.is_damaged for file in unreadable)


class OwnFiles:
    """The files of a source that one learner has."""

    def __init__(self, source: Source, number: int, bits: dict[int, int]) -> None:
        self.source = source
        self.number = number
        self.names = names_in(source.names)
        self.bits = {name: bits[name] for name in self.names}
        marks = bytearray(b"0" * len(bits))
        for bit in self.bits.values():
            marks[~bit] = ord("1")
        self.mask = int(marks, 2)
        self._queue: list[int] = []
        self._epoch = -1
        self.unreadable: dict[int, UnreadableFile] = {}
        self.readable_mask = self.mask
        self.file_samples = 0
        """Samples in a file, according to its newest request; 0 while that is unknown."""

    def set_unreadable(self, files: Iterable[UnreadableFile]) -> None:
        """Replace the list of files that the learner cannot read."""
        self.unreadable = {file.file: file for file in files if file.key == self.source.key and file.file in self.bits}
        self.readable_mask = self.mask & ~sum(1 << self.bits[name] for name in self.unreadable)
        self._epoch = -1  # The queue must be built again.

    def can_read(self, name: int) -> bool:
        """Return whether the learner has this file, and has not failed on it."""
        return name in self.bits and name not in self.unreadable

    def is_stuck(self, position: Position) -> bool:
        """Return whether only unreadable files are left for it, which the epoch may not omit."""
        if may_skip(self.unreadable.values(), len(self.names)):
            return False
        if self.readable_mask and not self._has_unreadable_left(position):
            return False  # Other sites have taken those files.
        has_untaken = self.readable_mask & ~position.taken
        return not has_untaken and not any(self.can_read(piece.file) for piece in position.free.values())

    def _has_unreadable_left(self, position: Position) -> bool:
        has_untaken = self.mask & ~self.readable_mask & ~position.taken
        return bool(has_untaken) or any(piece.file in self.unreadable for piece in position.free.values())

    def untaken(self, position: Position, salt: int) -> int | None:
        """Return the name of its next file that nobody has taken in this epoch."""
        if self._epoch != position.epoch:
            factor = (salt + position.epoch + 1) * 0x9E3779B97F4A7C15 % 2**64 | 1
            order = sorted(self.names, key=lambda name: name * factor % 2**64) if self.source.shuffles else self.names
            self._epoch = position.epoch
            self._queue = [name for name in reversed(order) if name not in self.unreadable]
        while self._queue and position.taken >> self.bits[self._queue[-1]] & 1:
            self._queue.pop()
        return self._queue[-1] if self._queue else None


class Offer:
    """The leases of one source for one request. It leaves the ledger unchanged.

    Args:
        ledger: The state of all files.
        own: The files of the learner that asks.
        others: Those of the other learners that train on this source.
        readers: Number of the whole fleet's readers.
        salt: Gives each run another order of files.
        held: The pieces of this source that are leased.
    """

    def __init__(
        self,
        ledger: FileLedger,
        own: OwnFiles,
        others: Sequence[OwnFiles],
        readers: int,
        salt: int,
        held: Sequence[Piece],
    ) -> None:
        position = ledger.position(own.number)
        self.position = replace(
            position, free={key: each for key, each in position.free.items() if own.can_read(each.file)}
        )
        self._held = held
        self._own = own
        self._others = others
        self._readers = readers
        self._salt = salt
        self._supply: Supply | None = None

    @property
    def is_exhausted(self) -> bool:
        """Whether this epoch has nothing left for the learner."""
        return next(self._candidates(), None) is None

    def lease(self, want: Want, pieces_max: int) -> tuple[Piece, ...]:
        """Return the next lease, with at most this many pieces."""
        pieces: list[Piece] = []
        files: set[int] = set()
        size = parts = 0
        while len(pieces) < min(pieces_max, lease_pieces_max(len(self._own.names))) and parts <= NEARLY * size:
            if self.is_exhausted and (parts > want.lead_parts or not self._begin_epoch()):
                break
            size = size or max(1, round(PARTS * lease_files(self._own.source, want, self._supply_for(want))))
            piece = self._cut(self._next(files), min(size - parts, _piece_parts_max(self._own.source, want)))
            self.position.take(piece, self._own.bits[piece.file])
            pieces.append(piece)
            files.add(piece.file)
            parts += piece.stop - piece.start
        return tuple(pieces)

    def _begin_epoch(self) -> bool:
        """Begin the next epoch, unless this one has files left that the learner lacks, or may not skip."""
        lacking = ~self._own.mask & ~self.position.taken
        if any(other.readable_mask & lacking for other in self._others) or self._own.is_stuck(self.position):
            return False
        self.position.begin(self.position.epoch + 1)
        self._supply = None
        return True

    def _candidates(self) -> Iterator[Piece]:
        yield from itertools.islice(self.position.free.values(), CANDIDATES_MAX)
        if (name := self._own.untaken(self.position, self._salt)) is not None:
            yield Piece(self._own.number, self.position.epoch, name)

    def _next(self, files: set[int]) -> Piece:
        """Prefer a file that the lease does not have yet."""
        return next((each for each in self._candidates() if each.file not in files), None) or next(self._candidates())

    def _cut(self, piece: Piece, parts: int) -> Piece:
        is_small = parts >= NEARLY * (piece.stop - piece.start)
        if is_small or self._own.source.access is Access.WHOLE:
            return piece
        return piece._replace(stop=piece.start + parts)

    def _supply_for(self, want: Want) -> Supply:
        """Estimate the rest of the epoch once, so that all readers of this request get equal leases."""
        if self._supply is None:
            untaken = (self._own.readable_mask & ~self.position.taken).bit_count()
            unleased = untaken + unread_files(self.position.free.values(), want.file_samples)
            unread = unleased + unread_files(self._held, want.file_samples)
            self._supply = Supply(self.position.epoch, self._readers, unleased, unread)
        return self._supply


def _piece_parts_max(source: Source, want: Want) -> int:
    """The short leases of a run by epochs must still give a reader several files to interleave."""
    if not want.epochs or want.is_trial or source.width <= 1:
        return PARTS
    return round(PARTS * preferred_files(source, want) / min(PIECES_MIXED, source.files)) + 1


def unread_files(pieces: Iterable[Piece], file_samples: int) -> float:
    """Estimate the size of some pieces in files, without the share before their offsets."""
    length = file_samples or math.inf
    return sum((piece.stop - piece.start) / PARTS * max(0.0, 1 - piece.offset / length) for piece in pieces)
