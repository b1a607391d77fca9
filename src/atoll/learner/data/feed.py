"""Shared memory between a rank's training thread and one reader of one source, which may be a loader's worker.

A reader reads in *passes*, each over one lease. If its lease is late, it fills a short pass with random samples.

Ranks that share their batches, as in tensor parallelism, must read each lease in the same pass, although their readers
run ahead by different amounts. So at each step, the training threads *hold* their feeds, which keeps the readers from
beginning a pass. If one reader is then in pass 4 and another in pass 5, a new lease is assigned to pass 6 on both.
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
"""Size of the ring of leases. By the time a lease is overwritten, all readers have long begun it."""
LEASE_HEADER_CELLS = 3
"""A lease is stored as its pass, its number of slices and `is_surplus`, followed by the slices."""
HEADER_CELLS = 12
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
    """The memory of one reader of a source with this many `files`.

    It needs no lock, because each cell has one writer: the training thread writes the leases and cells 0 to 2, and
    the reader writes the rest.
    """

    is_held = _Cell(0)
    """While this is set, the reader must wait before it reads a new pass."""
    lead_samples = _Cell(1)
    """How far the reader looks ahead for the end of a file, so that it can ask for a lease in time."""
    taken_failures = _Cell(2)
    """Number of failures that the training thread has collected."""
    started = _Cell(3)
    """Number of the newest pass, from 1."""
    wanted = _Cell(4)
    """Newest pass in which the reader has asked for a lease."""
    samples = _Cell(5)
    """Samples that have entered the source's processing stages, such as shuffling and tokenizing."""
    outputs = _Cell(6)
    """Items that the processing stages have yielded to the loader."""
    file_samples = _Cell(7)
    """Mean samples per file; 0 while unknown."""
    file_outputs = _Cell(8)
    """Mean outputs per file; 0 while unknown."""
    read_files = _Cell(9)
    """Files read so far, including fractions. The run counts its epochs from this number."""
    unleased_samples = _Cell(10)
    failures = _Cell(11)
    """Number of failures that the reader has published."""

    def __init__(self, files: int) -> None:
        self._pieces_max = lease_pieces_max(files)
        self._lease_cells = LEASE_HEADER_CELLS + SLICE_CELLS * self._pieces_max
        self.header: Any = RawArray("d", HEADER_CELLS)
        self.offsets: Any = RawArray("q", self._pieces_max)
        """For each piece of the current lease: the offset up to which its samples have left the processing stages."""
        self._leases: Any = RawArray("q", LEASES * self._lease_cells)
        self._written_leases = 0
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
        """Return the cells of the ring buffer that store the failure with this number."""
        start = number % self._failures_max * FAILURE_CELLS
        return slice(start, start + FAILURE_CELLS)

    def put(self, pass_number: int, parts: Sequence[Slice], *, is_surplus: bool) -> None:
        """Provide the lease for a pass. A surplus lease belongs to an epoch after the run's last one."""
        start = self._written_leases % LEASES * self._lease_cells
        self._written_leases += 1
        cells = [len(parts), is_surplus]
        for part in parts:
            cells += part
        self._leases[start + 1 : start + 1 + len(cells)] = cells
        self._leases[start] = pass_number  # This comes last, because it makes the lease visible.

    def has_lease(self, pass_number: int) -> bool:
        """Return whether a pass has a lease."""
        return pass_number in self._leased_passes()

    def _leased_passes(self) -> list[int]:
        """Return the pass number of each lease in the ring, which is the lease's first cell."""
        return list(self._leases[:: self._lease_cells])

    def begin_pass(self) -> tuple[list[Slice], bool]:
        """Begin the next pass. Returns its lease, which may be empty, and whether that is surplus."""
        self.offsets[:] = [0] * self._pieces_max
        pass_number = int(self.started) + 1
        self.started = pass_number
        # `started` is written before `is_held` is read. So either the training thread sees the new pass number, or the
        # reader waits here until that thread has assigned its leases.
        while self.is_held:
            time.sleep(HOLD_POLL_S)
        if not self.has_lease(pass_number):
            return [], False
        start = self._leased_passes().index(pass_number) * self._lease_cells
        first_slice = start + LEASE_HEADER_CELLS
        _, count, is_surplus = self._leases[start:first_slice]
        slice_starts = range(first_slice, first_slice + count * SLICE_CELLS, SLICE_CELLS)
        parts = [Slice(*self._leases[cell : cell + SLICE_CELLS]) for cell in slice_starts]
        return parts, bool(is_surplus)
