"""Shares a data set among the learners of a run, so that each row is read once per epoch (R16)."""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Iterator, Sequence, Sized
from typing import Any, Protocol, TypeVar

from atoll.errors import ConfigError
from atoll.learner.data.permutation import rows_at
from atoll.learner.machine.shared_rows import SharedRows

CHUNK_ROWS = 1024
FIRST_ROWS = 1024
Item = TypeVar("Item")


class DataReader(Protocol):
    """The part of a learner that a sampler uses, on each rank."""

    rows: SharedRows
    drawn: int
    """Index after the newest row that the sampler has drawn, counted over all ranks."""
    run_id: str
    rank: int
    ranks: int

    @property
    def has_one_process(self) -> bool:
        """Whether the learner is a single process."""

    def wait_for_rows(self) -> None:
        """Return when the first rows are leased, or after some seconds without an answer."""


_newest: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""The learner that joined last, by process id: a forked loader worker has none."""


class Sampler:
    """Draws this learner's share of the rows. Each row is read once per epoch, even if learners join and leave.

    A pass over the loader has no end: leave it when `step` returns False. All learners must have the same data set.

        loader = DataLoader(dataset, batch_size=32, sampler=atoll.Sampler(dataset))
        learner = atoll.join(model, optimizer)
        for batch in loader: ...
    """

    def __init__(self, dataset: Sized, *, shuffle: bool = True) -> None:
        """shuffle: False keeps the order of the data set within the ranges that a learner receives."""
        self._rows, self._shuffle = len(dataset), shuffle
        self.reader: DataReader | None = None
        """The learner whose rows it draws. None: the one that joined last in this process."""
        self.split_again: bool | None = None
        """Whether Accelerate divides the rows among the ranks. None: it does if it is in use."""
        if not self._rows:
            raise ConfigError("the data set of atoll.Sampler has no rows; check how it is loaded")

    def __len__(self) -> int:
        """Return the length of the data set, like other samplers."""
        return self._rows

    def __iter__(self) -> Iterator[int]:
        return self.draw(FIRST_ROWS)

    def _rows_at(self, start: int, stop: int, run_id: str) -> list[int]:
        """Return the rows at these positions, which count over all epochs."""
        if not self._shuffle:
            return [position % self._rows for position in range(start, stop)]
        shuffled: list[int] = rows_at(start, stop, self._rows, run_id).tolist()
        return shuffled

    def draw(self, first_rows: int, ahead: int | None = None, *, among_ranks: bool = True) -> Iterator[int]:
        """Yield rows without end.

        first_rows: how many to lease while the learner's speed is unknown. ahead: see SharedRows.begin_pass.
        among_ranks: False gives every rank all of the learner's rows.
        """
        reader = self.reader or newest_reader()
        rows = reader.rows
        if rows.dataset_rows not in (0, self._rows):
            raise ConfigError(
                f"this learner already shares a data set of {rows.dataset_rows:,} rows, and this one has "
                f"{self._rows:,}; a run shares one data set, so loop over the other loader directly"
            )
        rows.dataset_rows, rows.first_rows = self._rows, first_rows
        if rows.waiting:
            reader.wait_for_rows()
        if rows.fault:
            raise ConfigError(rows.fault)
        processes = _accelerated_processes() if among_ranks else 0
        split_again = processes > 0 if self.split_again is None else self.split_again
        if split_again and reader.has_one_process and processes > 1:
            raise ConfigError(
                f"Accelerate divides the batches of this loader among {processes} processes, but each of them is a "
                "learner of its own, so most rows would never be read; do not give the loader to accelerator.prepare"
            )
        rank, ranks = (0, 1) if split_again or not among_ranks else (reader.rank, reader.ranks)
        index = reader.drawn = rows.begin_pass(ahead)
        while True:
            index = max(index, rows.received)  # another pass over the same data may be ahead of this one
            found = rows.at(index)
            stop = min(found.stop, found.start + CHUNK_ROWS)
            for row in self._rows_at(found.start, stop, reader.run_id):
                index += 1
                if (index - 1) % ranks == rank:
                    reader.drawn = -(-index // ranks) * ranks
                    yield row


def register_reader(reader: DataReader) -> None:
    """Make this the learner of samplers that have none."""
    _newest[os.getpid()] = reader


def newest_reader() -> DataReader:
    """Return the learner that joined last. Raises ConfigError if none has."""
    reader: DataReader | None = _newest.get(os.getpid())
    if reader is None:
        raise ConfigError(
            "the data is shared among learners, but this process has none; call atoll.join first, and read the data in "
            "the training process, not in a loader's workers"
        )
    return reader


def _accelerated_processes() -> int:
    """Return the number of processes that use Accelerate together, or 0 if this one does not."""
    state = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
    return 0 if state is None else int(state._shared_state.get("num_processes", 0))


def files(paths: Sequence[Item]) -> Iterator[Item]:
    """Yield files (or other items) without end. In each epoch, one learner gets each file.

    A file counts as read when the loop asks for the next one. Call `atoll.join` first.
    """
    sampler = Sampler(paths)
    sampler.split_again = False  # Accelerate sees only loaders
    for index in sampler.draw(1, ahead=1):
        yield paths[index]
