"""Chooses the pieces of a lease (R48). `lease_size.py` decides how large it is.

A *piece* is a file, or a range of the equal *parts* into which a file's samples are divided. Pieces that a reader has
returned are leased first, and then the files that nobody has taken in this epoch.
"""

import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from atoll.policy.file_order import shuffled_names
from atoll.protocol.data_messages import (
    PARTS,
    UNREADABLE_MAX,
    FileAccess,
    LeaseRequest,
    Piece,
    Source,
    UnreadableFile,
    lease_pieces_max,
    names_in,
)
from atoll.storage.tape.data_ledger import DataLedger, Position
from atoll.syncer.machine.data.lease_size import Supply, lease_files, preferred_files

COMPLETE_SHARE = 0.75
"""A lease is complete at this share of its planned size, because the rest is not worth reading another file."""
CANDIDATES_MAX = 16
"""Number of free pieces that are searched for a file that the lease does not have yet."""
PIECES_MIXED = 4
"""Number of files from which a short lease takes its parts, if its source reads several at once."""
SKIPPED_SHARE_MAX = 0.01
"""Share of a source's files that an epoch may skip because they are unreadable."""
POSTPONED_SHARE_MAX = 0.1
"""Share of a source's files that may be unreadable while the run trains on the others."""
POSTPONED_FILES_MAX = UNREADABLE_MAX // 4
"""Limit on the number of such files, which a learner must be able to list for several sources."""


def may_skip(unreadable: Collection[UnreadableFile], files: int) -> bool:
    """Return whether an epoch may omit these files of a source with this many files (R49)."""
    count = len(unreadable)
    if count >= files or not all(file.is_confirmed for file in unreadable):
        return False
    if count == 1:  # One of only a few files is worth waiting for, if it may come back by itself.
        [file] = unreadable
        return file.is_damaged or may_postpone(count, files)
    return count <= SKIPPED_SHARE_MAX * files


def may_postpone(count: int, files: int) -> bool:
    """Return whether the rest of a source is still a fair sample of it, while `count` files are unreadable (R49)."""
    return count <= min(POSTPONED_SHARE_MAX * files, POSTPONED_FILES_MAX)


def mask_of(bits: Iterable[int], width: int) -> int:
    """Return an integer with these bits set. It goes through binary digits, because adding large integers is slow."""
    digits = bytearray(b"0" * width)
    for bit in bits:
        digits[width - 1 - bit] = ord("1")
    return int(digits, 2)


def match_scores(ledger: DataLedger, source: Source) -> dict[int, float]:
    """Return the known sources that may be the same as `source`.

    The result maps the number of each such source to the share of files that it has in common with `source`.
    """
    names = set(names_in(source.names))
    scores = {}
    for number, entry in ledger.catalog.items():
        bits = ledger.bits(number)
        probes = dict(entry.probes)
        probes_equal = [probes[name] == checksum for name, checksum in source.probes if name in probes]
        share = len(bits.keys() & names) / max(len(names), len(bits))
        # A probe is a checksum of a file's first sample. If both sources have probed the same files, one equal
        # probe makes a match. Otherwise at least half of the file names must be equal.
        is_match = any(probes_equal) if probes_equal else share >= 1 / 2
        if is_match and not entry.rows:
            scores[number] = share
    return scores


class OwnFiles:
    """The files of a source that one learner has.

    A file's *name* is an integer hash. Each file of a source also has a bit index, so that a set of files fits into
    one integer, a *mask*. For example, `mask & ~position.taken` is the set of this learner's files that nobody has
    leased in this epoch.

    Args:
        source: The source as the learner has listed it.
        number: The ID of the source in the run's catalog of sources.
        bits: The bit index of each file that any learner has listed for this source, by name.
    """

    def __init__(self, source: Source, number: int, bits: dict[int, int]) -> None:
        self.source = source
        self.number = number
        self.names = names_in(source.names)
        self.bits = {name: bits[name] for name in self.names}
        self.mask = mask_of(self.bits.values(), len(bits))
        """The set of files that the learner has."""
        self._queue: list[int] = []
        """Names of the files to lease in epoch `_queue_epoch`. The next file is at the end."""
        self._queue_epoch: int | None = None
        self.unreadable: dict[int, UnreadableFile] = {}
        self.readable_mask = self.mask
        """The set of files that the learner has, without the unreadable ones."""
        self.file_samples = 0
        """Samples per file, according to the learner's newest request; 0 while unknown."""

    def set_unreadable(self, files: Iterable[UnreadableFile]) -> None:
        """Replace the list of files that the learner cannot read."""
        self.unreadable = {file.file: file for file in files if file.key == self.source.key and file.file in self.bits}
        self.readable_mask = self.mask & ~sum(1 << self.bits[name] for name in self.unreadable)
        self._queue_epoch = None  # The queue must be built again.

    def can_read(self, name: int) -> bool:
        """Return whether the learner has this file, and has not failed on it."""
        return name in self.bits and name not in self.unreadable

    def is_stuck(self, position: Position) -> bool:
        """Return whether the learner must wait, because the epoch has only files left that it cannot read or skip."""
        if may_skip(self.unreadable.values(), len(self.names)):
            return False
        if self.readable_mask and not self._has_unreadable_left(position):
            return False  # Other sites have taken those files.
        has_untaken = self.readable_mask & ~position.taken
        return not has_untaken and not any(self.can_read(piece.file) for piece in position.free.values())

    def _has_unreadable_left(self, position: Position) -> bool:
        """Return whether a file that this learner cannot read has yet to be leased in this epoch."""
        has_untaken = self.mask & ~self.readable_mask & ~position.taken
        return bool(has_untaken) or any(piece.file in self.unreadable for piece in position.free.values())

    def is_taken(self, name: int, position: Position) -> bool:
        """Return whether any reader has been leased a part of this file in the position's epoch."""
        return bool((position.taken >> self.bits[name]) & 1)

    def next_untaken(self, position: Position, order_id: str) -> int | None:
        """Return the name of the learner's next file that nobody has taken in this epoch, or None."""
        if self._queue_epoch != position.epoch:
            order = shuffled_names(self.names, order_id, position.epoch) if self.source.shuffles else self.names
            self._queue_epoch = position.epoch
            self._queue = [name for name in reversed(order) if name not in self.unreadable]
        while self._queue and self.is_taken(self._queue[-1], position):
            self._queue.pop()
        return self._queue[-1] if self._queue else None


class LeasePlanner:
    """Plans the leases of one source for one request, on a copy of the source's position in the ledger.

    Args:
        ledger: The state of all files.
        own: The files of the learner that asks.
        others: The files of the other learners that train on this source.
        readers: Number of the whole fleet's readers.
        order_id: Gives each run another order of files.
        held: The pieces of this source that are leased.
    """

    def __init__(
        self,
        ledger: DataLedger,
        own: OwnFiles,
        others: Sequence[OwnFiles],
        readers: int,
        order_id: str,
        held: Sequence[Piece],
    ) -> None:
        position = ledger.position(own.number)
        readable = {key: piece for key, piece in position.free.items() if own.can_read(piece.file)}
        self.position = replace(position, free=readable)
        self._unreadable = {key: piece for key, piece in position.free.items() if key not in readable}
        self._held = held
        self._own = own
        self._others = others
        self._readers = readers
        self._order_id = order_id
        self._supply: Supply | None = None
        self._file_samples = max(files.file_samples for files in (own, *others))
        """A learner that has just joined has not measured this, but may inherit the short rest of a file."""

    @property
    def is_exhausted(self) -> bool:
        """Whether this epoch has nothing left for the learner."""
        return next(self._candidates(), None) is None

    def lease(self, request: LeaseRequest, pieces_max: int) -> tuple[Piece, ...]:
        """Return the next lease, with at most this many pieces."""
        pieces: list[Piece] = []
        files: set[int] = set()
        source = self._own.source
        pieces_max = min(pieces_max, lease_pieces_max(len(self._own.names)))
        planned_parts = 0
        parts = 0
        while len(pieces) < pieces_max and parts <= COMPLETE_SHARE * planned_parts:
            if self.is_exhausted:
                lasts_until_next_lease = parts > request.lead_parts
                if lasts_until_next_lease or not self._begin_epoch():
                    break
            if not planned_parts:
                planned_files = lease_files(source, request, self._supply_for(request))
                planned_parts = max(1, round(PARTS * planned_files))
            piece_parts = min(planned_parts - parts, _piece_parts_max(source, request))
            piece = self._cut(self._next_piece(files), piece_parts)
            self.position.take(piece, self._own.bits[piece.file])
            pieces.append(piece)
            files.add(piece.file)
            parts += max(1, round(PARTS * unread_files([piece], self._file_samples)))
        return tuple(pieces)

    def _begin_epoch(self) -> bool:
        """Begin the next epoch if that is allowed, and return whether it has begun.

        The current epoch continues while it has files left that only other learners have, or unreadable files that the
        run may not skip.
        """
        lacking = ~self._own.mask & ~self.position.taken
        with_unreadable = replace(self.position, free=self.position.free | self._unreadable)
        if any(other.readable_mask & lacking for other in self._others) or self._own.is_stuck(with_unreadable):
            return False
        self.position.begin_epoch(self.position.epoch + 1)
        self._supply = None
        return True

    def _candidates(self) -> Iterator[Piece]:
        """Yield pieces that could be leased next: first some returned pieces, then one untouched file."""
        yield from itertools.islice(self.position.free.values(), CANDIDATES_MAX)
        if (name := self._own.next_untaken(self.position, self._order_id)) is not None:
            yield Piece(self._own.number, self.position.epoch, name)

    def _next_piece(self, leased_files: set[int]) -> Piece:
        """Return the next piece to lease, preferably of a file that the lease does not have yet."""
        for piece in self._candidates():
            if piece.file not in leased_files:
                return piece
        return next(self._candidates())

    def _cut(self, piece: Piece, parts: int) -> Piece:
        """Return the first `parts` of a piece, or all of it if little would be left or its file cannot be divided."""
        leaves_little = parts >= COMPLETE_SHARE * (piece.stop - piece.start)
        if leaves_little or self._own.source.access is FileAccess.WHOLE:
            return piece
        return piece._replace(stop=piece.start + parts)

    def _supply_for(self, request: LeaseRequest) -> Supply:
        """Estimate the rest of the epoch once, so that all readers of this request get equal leases."""
        if self._supply is None:
            untaken = (self._own.readable_mask & ~self.position.taken).bit_count()
            unleased = untaken + unread_files(self.position.free.values(), request.file_samples)
            unread = unleased + unread_files(self._held, request.file_samples)
            self._supply = Supply(self.position.epoch, self._readers, unleased, unread)
        return self._supply


def _piece_parts_max(source: Source, request: LeaseRequest) -> int:
    """Return the most parts that one piece may have.

    Usually that is a whole file. If the run's length is in epochs, leases are short, so their pieces must be smaller
    for a lease to still mix several files.
    """
    if not request.epochs or request.is_trial or source.width <= 1:
        return PARTS
    files_to_mix = min(PIECES_MIXED, source.files)
    return round(PARTS * preferred_files(source, request) / files_to_mix) + 1


def unread_files(pieces: Iterable[Piece], file_samples: int) -> float:
    """Estimate how many files' worth of samples are still unread in these pieces."""
    length = file_samples if file_samples else math.inf  # While it is unknown, offsets count for nothing.

    def unread(piece: Piece) -> float:
        share_of_file = (piece.stop - piece.start) / PARTS
        return share_of_file * max(0.0, 1 - piece.offset / length)

    return sum(map(unread, pieces))
