"""Leases the files of a stream like the rows of a data set, so that each sample is read once per epoch (R16).

A stream with few files would leave whole files over at the end of an epoch. So the leased *unit* is an equal part of
a file, and a stream has at least 384 units. Each lease is one pass over the loader: only when a pass has ended is
it certain that no shuffle buffer or worker still holds its samples.

A lease of a *mix* holds the same fraction of each source, and ends with the share of the source that weighs most. If
another source runs out before that, it continues elsewhere, so that the mix keeps its weights.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Generator, Iterable
from typing import Any, NamedTuple, Protocol, runtime_checkable

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases
from atoll.learner.data.permutation import rows_at
from atoll.learner.machine.shared_rows import Demand
from atoll.protocol.messages import RowRange

BLOCKS_MIN, BLOCK_UNITS = 96, 4
"""Files are cut into at least this many blocks of this many units. A stream that mixes files shuffles blocks."""
LEASES_MIN = 32
"""Target number of leases per epoch. The samples of one lease are read again if its learner is killed."""
LEASE_S = 600.0
"""Maximum training time per lease, unless one unit or LEAST_STEPS steps take longer."""
GROWTH = 4
"""Cap on the units read at once, as a multiple of those read so far, so that short sessions also make progress."""
LEAST_STEPS = 3
"""Minimum steps per lease, because requests and answers are exchanged only at step boundaries."""
USUAL_BATCHES = 16
"""Batches of each reader in a lease, except at the end of an epoch. The last of them may be incomplete."""
MIXED_MIN = 4 * BLOCK_UNITS
"""Units in a lease, if the stream mixes files."""
EARLY_SHARE = 0.5
"""Share of a lease that counts toward the epoch before its end. It would count twice after a kill."""
SURPLUS_SHARE = 0.25
"""Weight of leases beyond the run's last epoch. They must not end the run while others still read that epoch."""
TEAM_MAX = 8
"""Maximum number of ranks that split the same files. Separate files would save I/O, but give unequal shares."""
TURNS_MAX = 24
"""Limit on how often the share of an oversampled source doubles."""
GOLDEN = (math.sqrt(5) - 1) / 2


class Piece(NamedTuple):
    """A fraction [start, stop) of one file's samples."""

    file: int
    start: float
    stop: float

    def holds(self, index: Any) -> Any:
        """Return whether it holds the file's sample of this index; for an array of them, a mask."""
        place = index * GOLDEN % 1  # these places are evenly spread, however many samples there are
        return (self.start <= place) & (place < self.stop)


@runtime_checkable
class Files(Protocol):
    """A loader whose stream can be read in pieces."""

    count: int
    readers: int
    """Processes of this learner that read at the same time."""
    order: int
    """Checksum of the files' names in their order; 0 if that is unknown, or does not matter."""
    shuffles: bool
    mixes: bool
    """Whether it reads several files at once."""

    def read(self, pieces: list[Piece], seed: int) -> Iterable[Any]:
        """Return this rank's batches of these pieces."""


def units_of(files: int) -> int:
    """Return the number of units in a stream of this many files."""
    return files * math.ceil(BLOCKS_MIN / files) * BLOCK_UNITS


def share_of(pieces: list[Piece], reader: int, readers: int) -> list[Piece]:
    """Return one of several equal shares of the pieces, with as few files as possible."""
    sizes = [piece.stop - piece.start for piece in pieces]
    first, last = (sum(sizes) * each / readers for each in (reader, reader + 1))
    share = []
    for piece, offset in zip(pieces, itertools.accumulate(sizes, initial=0.0), strict=False):
        start, stop = max(piece.start, piece.start + first - offset), min(piece.stop, piece.start + last - offset)
        if start - piece.start <= 1e-9:  # a rounding error would drop a file's first sample, whose place is 0
            start = piece.start
        if stop - start > 1e-9:
            share.append(Piece(piece.file, start, stop))
    return share


def rank_share(pieces: list[Piece], rank: int, ranks: int) -> list[Piece]:
    """Return one rank's share of a lease."""
    size = max(each for each in range(1, TEAM_MAX + 1) if ranks % each == 0)
    team, member = divmod(rank, size)
    return [part for each in share_of(pieces, team, ranks // size) for part in share_of([each], member, size)]


def rescaled(pieces: list[Piece], total: int, files: int, turn: int = 0) -> list[Piece]:
    """Map pieces of a mix of `total` files to the same fractions of one source, which has `files` of them.

    turn: how often the mix has exhausted this share of the source. Each further turn gets another share, of twice the
    size, because even a tiny one costs the reading of a file.
    """
    found, shift, size = [], turn * GOLDEN % 1 * files, files << min(max(0, turn - 1), TURNS_MAX)
    for piece in pieces:
        start, stop = ((piece.file + end) * size / total + shift for end in piece[1:])
        touched = range(math.floor(start), math.ceil(stop := min(stop, start + files)))
        found += [Piece(file % files, max(0, start - file), min(1, stop - file)) for file in touched]
    return _joined(found)


def _joined(pieces: Iterable[Piece]) -> list[Piece]:
    """Join adjacent pieces of a file, because each would read all of it."""
    joined: list[Piece] = []
    for piece in pieces:
        continues = joined and (joined[-1].file, joined[-1].stop) == piece[:2]
        joined.append(piece._replace(start=joined.pop().start) if continues else piece)
    return joined


class LeasedStream:
    """An endless iterator over a learner's leases of a stream. It counts its own passes over the data.

    Args:
        loader: The script's loader.
        files: Reads pieces of it.
        length: Batches of this rank in a whole pass; 0 if that is unknown.
        seed: This learner's seed.
        reader: The learner's leases.
        epochs: Returns the length of the run in epochs, or 0.
    """

    def __init__(
        self, loader: Any, files: Files, length: int, seed: int, reader: Leases, epochs: Callable[[], float]
    ) -> None:
        self.loader, self.length, self._given_length = loader, length, length
        self._files, self._seed, self._reader, self._epochs = files, seed, reader, epochs
        self._units = units_of(files.count)
        self._parts = self._units // files.count
        self._read_units = self._read_batches = 0
        self._read_s, self._first_step = 0.0, reader.steps
        self.batches = self._leased()

    def _leased(self) -> Generator[Any, None, None]:
        rows = self._reader.rows
        rows.files, rows.order, rows.demand = (
            self._files.count,
            self._files.order,
            self._demand(rows.received, batches=0),
        )
        while self._read_batches or self._read_units < 2 * self._units:
            self._reader.share(self._units)
            self._reader.wait_for_lease()
            start, stop = rows.at(rows.received)
            yield from self._read(RowRange(start, min(stop, start + (GROWTH * rows.read.leased or 1))))
        raise ConfigError("the loader has no batches; check its files and filters")

    def _read(self, lease: RowRange) -> Generator[Any, None, None]:
        rows, units, begun_s = self._reader.rows, lease.stop - lease.start, time.monotonic()
        end, expected = rows.received + units, units * self._unit_batches
        worth, counted, count = self._worth(lease), 0.0, 0
        self._reader.surplus = worth < units / self._units
        for count, batch in enumerate(self._files.read(self._pieces(lease), self._seed + end), 1):
            if expected - count <= max(expected / 2, (LEAST_STEPS - 1) * self._step_batches(count)):
                rows.demand = self._demand(end, count)
            done = EARLY_SHARE * min(1.0, count / expected) if expected else 0.0
            self._reader.add_passes(worth * (done - counted))
            counted = done
            yield batch
        rows.receive(end)
        rows.demand = self._demand(end, count)
        self._reader.add_passes(worth * (1 - counted))
        self._read_units, self._read_batches = self._read_units + units, self._read_batches + count
        self._read_s += time.monotonic() - begun_s
        self.length = self._given_length or round(self._units * self._unit_batches)

    @property
    def _unit_batches(self) -> float:
        """Batches in a unit; 0 while that is unknown."""
        return self._read_batches / self._read_units if self._read_units else self.length / self._units

    def _step_batches(self, batches: int) -> float:
        """Return the mean number of batches per optimizer step. batches: the number read from the current lease."""
        return (self._read_batches + batches) / max(1, self._reader.steps - self._first_step)

    def _demand(self, index: int, batches: int) -> Demand:
        most = math.ceil(self._units / LEASES_MIN)
        most = self._parts if most <= self._parts <= 2 * most else most  # a part costs as much I/O as its file
        usual = max(min(most, self._parts) * self._files.readers, MIXED_MIN * self._files.mixes)
        timed = int(LEASE_S * self._read_units / self._read_s) if self._read_s else usual
        least = math.ceil(LEAST_STEPS * self._step_batches(batches) / self._unit_batches) if self._unit_batches else 1
        least = min(max(1, least), self._units)
        usual = max(usual, math.ceil(USUAL_BATCHES * self._files.readers / (self._unit_batches or math.inf)))
        return Demand(index, max(least, min(max(usual, most), timed)), least)

    def _worth(self, lease: RowRange) -> float:
        """Return the size of a lease, in passes over the data."""
        units, last = lease.stop - lease.start, self._epochs() * self._units or math.inf
        surplus = min(units, max(0.0, lease.stop - last))
        return (units - surplus + SURPLUS_SHARE * surplus) / self._units

    def _pieces(self, lease: RowRange) -> list[Piece]:
        """Return the pieces at these positions, which count over all epochs."""
        return _joined(Piece(file, part / self._parts, (part + 1) / self._parts) for file, part in self._places(lease))

    def _places(self, lease: RowRange) -> list[tuple[int, int]]:
        """Return the file and the part of each position."""
        files = self._files
        size = BLOCK_UNITS if files.mixes and files.count > 1 else self._parts  # these units stay together
        first, stop, count = lease.start // size, (lease.stop - 1) // size + 1, self._units // size
        order = rows_at(first, stop, count, self._reader.run_id).tolist() if files.shuffles else range(first, stop)
        units = (order[position // size - first] % count * size + position % size for position in range(*lease))
        return [divmod(unit, self._parts) for unit in units]
