"""Shares a data set among the learners of a run, so that each row is read once per epoch (R16)."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sized
from typing import Any

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases, newest_leases
from atoll.learner.data.permutation import rows_at
from atoll.learner.data.plain import SoloData, own_positions, place_of_process, single_pass

CHUNK_ROWS = 1024
FIRST_ROWS = 1024
ONE_AT_A_TIME = (
    "a learner shares one data set at a time, and only to train on it; for validation, loop over the loader directly, "
    "without learner.batches or atoll.Sampler"
)


class Sampler:
    """Draws this learner's share of the rows. Each row is read once per epoch, even if learners join and leave.

    A pass over the loader has no end: leave it when `step` returns False. All learners must have the same data set.
    In a process without a learner, such as an evaluation script, the ranks divide one pass.

        loader = DataLoader(dataset, batch_size=32, sampler=atoll.Sampler(dataset))
        learner = atoll.join(model, optimizer)
        for batch in loader: ...
    """

    def __init__(self, dataset: Sized, *, shuffle: bool = True) -> None:
        """shuffle: False keeps the order of the data set within the ranges that a learner receives."""
        self._rows = len(dataset)
        self._shuffle = shuffle
        self.leases: Leases | None = None
        """The leases from which it draws. None: the leases of this process's newest learner."""
        self.split_again: bool | None = None
        """Whether Accelerate divides the rows among the ranks. None: it does if it is in use."""
        if not self._rows:
            raise ConfigError("the data set of atoll.Sampler has no rows; check how it is loaded")

    def __len__(self) -> int:
        """Return the length of the data set, like other samplers."""
        return self._rows

    def __iter__(self) -> Iterator[int]:
        """Yield this rank's rows."""
        leases = self.leases or newest_leases()
        processes = _accelerated_processes()
        split_again = processes > 0 if self.split_again is None else self.split_again
        if leases is None or isinstance(leases, SoloData):
            yield from self._plain_rows(leases, split_again=split_again)
            return
        if split_again and leases.has_one_process and processes > 1:
            raise ConfigError(
                f"Accelerate divides the batches of this loader among {processes} processes, but each of them is a "
                "learner of its own, so most rows would never be read; do not give the loader to accelerator.prepare"
            )
        rank = 0 if split_again else leases.rank
        ranks = 1 if split_again else leases.ranks
        shuffle = self._shuffle or leases.is_adopted
        if not shuffle:
            leases.uneven = True
        for index, row in leased_positions(leases, self._rows, FIRST_ROWS, shuffle=shuffle):
            if index % ranks == rank:
                # Round up to a multiple of `ranks`, because each of the other ranks draws one row too.
                leases.drawn = (index // ranks + 1) * ranks
                yield row % self._rows

    def _plain_rows(self, solo: SoloData | None, *, split_again: bool) -> Iterator[int]:
        place = place_of_process() if solo is None else (solo.rank, solo.ranks)
        own = range(self._rows) if split_again else own_positions(self._rows, *place)
        return single_pass(self._rows_at(own, 0)) if solo is None else solo.endless(own, self._rows_at)

    def _rows_at(self, positions: range, epoch: int) -> Iterator[int]:
        for index in range(0, len(positions), CHUNK_ROWS):
            chunk = positions[index : index + CHUNK_ROWS]
            if self._shuffle:
                yield from rows_at(chunk[0], chunk[-1] + 1, self._rows, str(epoch))[:: chunk.step].tolist()
            else:
                yield from chunk


def leased_positions(
    leases: Leases, dataset_rows: int, first_rows: int, prefetched: int | None = None, *, shuffle: bool = False
) -> Iterator[tuple[int, int]]:
    """Yield (index, position) for each row of a learner's stream of leased rows.

    Args:
        leases: The learner's leases.
        dataset_rows: Length of the data set.
        first_rows: Rows to lease while the learner's speed is unknown.
        prefetched: Rows that the loader prefetches. Default: measured.
        shuffle: Yield the row that the run's shuffled order has at each position, instead of the position.
    """
    rows = leases.rows
    rows.first_rows = first_rows
    leases.share(dataset_rows)
    index = rows.begin_pass(prefetched)
    leases.drawn = index
    switches_at_start = rows.loader
    while True:
        index = max(index, rows.received)  # Another pass over the same data may be ahead of this one.
        sessions = rows.sessions
        positions: Any = rows.at(index)[:CHUNK_ROWS]
        if shuffle:
            positions = rows_at(positions.start, positions.stop, dataset_rows, leases.order_id, rows.growth).tolist()
        for position in positions:
            yield index, position
            index += 1
            if rows.loader != switches_at_start:
                raise ConfigError(ONE_AT_A_TIME)
            if rows.sessions != sessions:
                break


def _accelerated_processes() -> int:
    """Return the number of processes that use Accelerate together, or 0 if this one does not."""
    state = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
    return 0 if state is None else int(state._shared_state.get("num_processes", 0))
