"""Shares a data set among the learners of a run, so that each row is read once per epoch (R16)."""

import sys
from collections.abc import Iterator, Sized

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases, newest_leases
from atoll.learner.data.permutation import rows_at
from atoll.learner.data.plain import SoloData, own_positions, place_of_process, single_pass
from atoll.learner.data.row_feed import CHUNK_ROWS
from atoll.protocol.data_messages import DataSet


class Sampler:
    """Draws this learner's share of the rows. Each row is read once per epoch, even if learners join and leave.

    A pass over the loader has no end: leave it when `step` returns False. All learners must have the same data set.
    In a process without a learner, such as an evaluation script, the ranks divide one pass.

        loader = DataLoader(dataset, batch_size=32, sampler=atoll.Sampler(dataset))
        learner = atoll.join(model, optimizer)
        for batch in loader: ...
    """

    def __init__(self, dataset: Sized, *, shuffle: bool = True, verify: bool = True) -> None:
        """Prepare the sampler.

        Args:
            dataset: The loader's data set.
            shuffle: False keeps the order of the data set within the ranges that a learner receives.
            verify: Set this to False to skip the comparison with the run's data.
        """
        self._verify = verify
        self._dataset = dataset
        self._rows = len(dataset)
        self._shuffle = shuffle
        self.leases: Leases | None = None
        """The leases from which it draws. None: the leases of this process's newest learner."""
        self.description: DataSet | None = None
        """The properties by which the run compares the data set. None: the first pass computes them."""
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
        if split_again and leases.setup.has_one_process and processes > 1:
            raise ConfigError(
                f"Accelerate divides the batches of this loader among {processes} processes, but each of them is a "
                "learner of its own, so most rows would never be read; do not give the loader to accelerator.prepare"
            )
        rank = 0 if split_again else leases.setup.rank
        ranks = 1 if split_again else leases.setup.ranks
        shuffle = self._shuffle or leases.setup.is_adopted
        if self.description is None:
            verify = self._verify and leases.setup.verifies
            fingerprint = leases.setup.fingerprint(self._dataset) if verify else ()
            self.description = DataSet(self._rows, fingerprint, is_strict=verify)
        feed = leases.open_rows(self.description._replace(rows=self._rows), is_uneven=not shuffle)
        positions = feed.positions(shuffle=shuffle)
        # Each rank draws the rows of all ranks, so that all of them need the next lease at the same moment.
        for rows in zip(*[positions] * ranks, strict=True):
            feed.report_drawn()
            yield rows[rank] % self._rows

    def _plain_rows(self, solo: SoloData | None, *, split_again: bool) -> Iterator[int]:
        place = place_of_process() if solo is None else (solo.setup.rank, solo.setup.ranks)
        own = range(self._rows) if split_again else own_positions(self._rows, *place)
        return single_pass(self._rows_at(own, 0)) if solo is None else solo.endless(own, self._rows_at)

    def _rows_at(self, positions: range, epoch: int) -> Iterator[int]:
        for index in range(0, len(positions), CHUNK_ROWS):
            chunk = positions[index : index + CHUNK_ROWS]
            if self._shuffle:
                yield from rows_at(chunk[0], chunk[-1] + 1, self._rows, str(epoch))[:: chunk.step].tolist()
            else:
                yield from chunk


def _accelerated_processes() -> int:
    """Return the number of processes that use Accelerate together, or 0 if this one does not."""
    state = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
    return 0 if state is None else int(state._shared_state.get("num_processes", 0))
