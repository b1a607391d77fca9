"""Shared memory between a rank's training thread and one reader of one source, which may be a loader's worker.

A reader reads in *passes*, each over one lease. If its lease is late, it fills a short pass with any samples. Ranks
that share their batches must agree on that, although their readers run ahead by different amounts. So a lease names its
pass, and that is one which none of these readers has begun: they begin none while the training thread *holds* them.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from multiprocessing.sharedctypes import RawArray
from typing import Any

from atoll.learner.data.sources import Slice
from atoll.learner.machine.shared_files import ReadFailure
from atoll.protocol.file_messages import lease_pieces_max

LEASES = 8
"""Leases in memory. A new one replaces one that all readers have begun many steps ago."""
HOLD_POLL_S = 0.001
SLICE_CELLS = len(Slice._fields)
FAILURE_CELLS = len(ReadFailure._fields)
SPARE_FAILURES = 128
"""Room for failures between two steps, besides one for each piece of a lease."""


class _Cell:
    """A number in the header of a feed."""

    def __init__(self, index: int) -> None:
        self._index = index

    def __get__(self, feed: Feed, _: type) -> float:
        return feed.header[self._index]  # type: ignore[no-any-return]

    def __set__(self, feed: Feed, value: float) -> None:
        feed.header[self._index] = value


class Feed:
    """Each cell has one writer. The training thread writes the leases and cells 0 to 2, the reader the rest."""

    is_held = _Cell(0)
    lead_samples = _Cell(1)
    """How far the reader looks ahead for the end of a file, so that it can ask for a lease in time."""
    taken_failures = _Cell(2)
    started = _Cell(3)
    """Number of the newest pass, from 1."""
    wanted = _Cell(4)
    """Newest pass in which the reader has asked for a lease."""
    samples = _Cell(5)
    outputs = _Cell(6)
    """Samples that have entered the source's stages, and items that have left them."""
    file_samples = _Cell(7)
    file_outputs = _Cell(8)
    """The same for a mean file; 0 while that is unknown."""
    read_files = _Cell(9)
    """Data that counts toward the run's epochs."""
    unleased_samples = _Cell(10)
    failures = _Cell(11)

    def __init__(self, files: int) -> None:
        self._pieces_max = lease_pieces_max(files)
        self._lease_cells = 3 + SLICE_CELLS * self._pieces_max
        self.header: Any = RawArray("d", 12)
        self.offsets: Any = RawArray("q", self._pieces_max)
        """Offset up to which each piece of the newest pass has left the source's stages."""
        self._leases: Any = RawArray("q", LEASES * self._lease_cells)
        self._count = 0
        """Leases that this process has written."""
        self._failures_max = self._pieces_max + SPARE_FAILURES
        self._failures: Any = RawArray("q", FAILURE_CELLS * self._failures_max)

    @property
    def has_room_for_failure(self) -> bool:
        """Whether `put_failure` may be called."""
        return self.failures - self.taken_failures < self._failures_max

    def put_failure(self, failure: ReadFailure) -> None:
        """Publish that the reader has failed on a file."""
        self._failures[self._failure_cells(int(self.failures))] = failure
        self.failures += 1

    def take_failures(self) -> tuple[ReadFailure, ...]:
        """Return the failures since the last call."""
        numbers = range(int(self.taken_failures), int(self.failures))
        failures = tuple(ReadFailure(*self._failures[self._failure_cells(number)]) for number in numbers)
        self.taken_failures = numbers.stop
        return failures

    def _failure_cells(self, number: int) -> slice:
        start = number % self._failures_max * FAILURE_CELLS
        return slice(start, start + FAILURE_CELLS)

    def put(self, number: int, parts: Sequence[Slice], *, is_surplus: bool) -> None:
        """Provide the lease for a pass. is_surplus: it lies beyond the run's last epoch."""
        at = self._count % LEASES * self._lease_cells
        self._count = self._count + 1
        cells = [len(parts), is_surplus, *(cell for part in parts for cell in part)]
        self._leases[at + 1 : at + 1 + len(cells)] = cells
        self._leases[at] = number

    def has_lease(self, number: int) -> bool:
        """Return whether a pass has a lease."""
        return number in self._leases[:: self._lease_cells]

    def begin_pass(self) -> tuple[list[Slice], bool]:
        """Begin the next pass. Returns its lease, which may be empty, and whether that is surplus."""
        self.offsets[:] = [0] * self._pieces_max
        self.started = number = int(self.started) + 1
        while self.is_held:  # either the training thread has seen this pass, or this loop sees its hold
            time.sleep(HOLD_POLL_S)
        if not self.has_lease(number):
            return [], False
        at = self._leases[:: self._lease_cells].index(number) * self._lease_cells
        count, is_surplus = self._leases[at + 1 : at + 3]
        cells = iter(self._leases[at + 3 : at + 3 + count * SLICE_CELLS])
        return [Slice(*each) for each in zip(*[cells] * SLICE_CELLS, strict=True)], bool(is_surplus)
