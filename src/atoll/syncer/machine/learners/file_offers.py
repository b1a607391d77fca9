"""Chooses the pieces of a lease (R48).

A reader gets whole files, because it must read all of a file to keep a part of it. Files are divided only when too few
are left for all readers. Otherwise some readers would repeat data while others still have much of the epoch.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from atoll.protocol.file_messages import PARTS, Piece, Source, Want, lease_pieces_max, names_in
from atoll.storage.tape.file_ledger import FileLedger, Position

NEARLY = 0.75
"""A lease or a piece with this share of its size counts as complete. The rest would cost the reading of a file."""
CANDIDATES_MAX = 16
"""Free pieces among which a lease looks for another file."""
SMALLEST_SHARE = 1 / 8
"""Smallest lease, as a share of a file or of a reader's part of the source."""
LAST_EPOCH_SHARE, LAST_EPOCH_SMALLEST_SHARE = 1 / 8, 1 / 256
"""If the run ends with the data, leases shrink sooner and further, because a slow reader would delay its end."""


class OwnFiles:
    """The files of a source that one learner has."""

    def __init__(self, source: Source, number: int, bits: dict[int, int]) -> None:
        self.source, self.number, self.names = source, number, names_in(source.names)
        self.bits = {name: bits[name] for name in self.names}
        marks = bytearray(b"0" * len(bits))
        for bit in self.bits.values():
            marks[~bit] = ord("1")
        self.mask = int(marks, 2)
        self._queue: list[int] = []
        self._epoch = -1

    def untaken(self, position: Position, salt: int) -> int | None:
        """Return the name of its next file that nobody has taken in this epoch."""
        if self._epoch != position.epoch:
            factor = (salt + position.epoch + 1) * 0x9E3779B97F4A7C15 % 2**64 | 1
            order = sorted(self.names, key=lambda name: name * factor % 2**64) if self.source.shuffles else self.names
            self._epoch, self._queue = position.epoch, order[::-1]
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
            position, free={key: each for key, each in position.free.items() if each.file in own.bits}
        )
        self._held, self._own, self._others, self._readers, self._salt = held, own, others, readers, salt
        self._level: float | None = None
        self._held_parts: float | None = None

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
            if self.is_exhausted and (parts > want.least or not self._begin_epoch()):
                break
            size = size or self._size(want)
            piece = self._cut(self._next(files), min(size - parts, want.piece_max))
            self.position.take(piece, self._own.bits[piece.file])
            pieces.append(piece)
            files.add(piece.file)
            parts += piece.stop - piece.start
        return tuple(pieces)

    def _begin_epoch(self) -> bool:
        """Begin the next epoch, unless another learner has unread files that this one lacks."""
        if any(other.mask & ~self.position.taken for other in self._others):
            return False
        self.position.begin(self.position.epoch + 1)
        self._level = None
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
        return piece if is_small or not self._own.source.splits else piece._replace(stop=piece.start + parts)

    def _size(self, want: Want) -> int:
        """Return the parts of a lease: at most an equal share of what the fleet has yet to read of this epoch."""
        if self._level is None:
            self._level = self._unread(want.file_samples) / self._readers
        share = len(self._own.names) * PARTS / self._readers
        if not want.epochs:  # half a share evens out the sizes of files, but is not worth dividing one
            undivided = min(self._level, PARTS) if want.wanted >= PARTS else 0
            size = max(self._level / 2, undivided, SMALLEST_SHARE * min(PARTS, share))
        else:
            is_surplus = self.position.epoch >= want.epochs
            size = max(0 if is_surplus else LAST_EPOCH_SHARE * self._level, LAST_EPOCH_SMALLEST_SHARE * share)
        size = max(1, want.least, min(want.wanted, size))
        return round(size / PARTS) * PARTS if size > PARTS else round(size)

    def _unread(self, file_samples: int) -> float:
        """Estimate the parts of this epoch that are free, or leased and not read yet."""
        own, position = self._own, self.position
        if self._held_parts is None:
            self._held_parts = _parts(self._held, file_samples)
        untaken = (own.mask & ~position.taken).bit_count() * PARTS
        return untaken + _parts(position.free.values(), file_samples) + self._held_parts


def _parts(pieces: Iterable[Piece], file_samples: int) -> float:
    """Return the parts of some pieces, without the share before their offsets."""
    return sum((each.stop - each.start) * max(0.0, 1 - each.offset / (file_samples or math.inf)) for each in pieces)
