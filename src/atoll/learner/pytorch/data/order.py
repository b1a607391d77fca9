"""Chooses how the learners divide a loader's data.

    data with random access    a plain sampler    they lease rows of one shuffled order (data/sampler.py)
                               any other          they lease batches of the script's own sampler (replay.py)
    a list of batches                             they lease its indices
    a stream                   of known files     they lease the files (data/file_stream.py)
                               any other          they lease batch numbers (numbered_stream.py)
                               by="rows"          they lease blocks of its rows like files (row_source.py)
                               by="seed"          each reads all of it with its own seed

Only types and arguments decide that. No sample can show what an iterator does later.

Private data is not divided. Any other loader that cannot be divided needs by="seed", and a learner then reads it by
itself, with its own seed.
"""

import contextlib
from collections.abc import Callable, Generator, Sequence
from typing import Any, NamedTuple

from atoll.errors import ConfigError
from atoll.learner.data.division import Division
from atoll.learner.data.leases import Leases
from atoll.learner.pytorch.data.samplers import is_stream, rows_of
from atoll.learner.pytorch.data.strategies import (
    BY_OWN_SEED,
    CountedBatch,
    LoopRequest,
    OwnOrder,
    Seeds,
    SharedDataset,
    Streams,
)


class _Main(NamedTuple):
    """A loop over the training loader."""

    request: LoopRequest
    source: Generator[CountedBatch]


class DataOrder:
    """Draws the batches of `Learner.batches`, and counts them in passes over the data.

    Args:
        leases: The learner's leases.
        seed: Returns the learner's seed.
        epochs: Returns the length of the run in epochs, or 0.
    """

    def __init__(self, leases: Leases, *, seed: Callable[[], int], epochs: Callable[[], float] = lambda: 0.0) -> None:
        self.batch_count = 0
        """Batches drawn from the training loader."""
        self.batches_per_pass = 0
        """Length of the training loader; 0 while that is unknown."""
        self._leases = leases
        self._epochs = epochs
        seeds = Seeds(seed)
        self._streams = Streams(leases, seeds, epochs)
        self._leased_rows = SharedDataset(leases, self._streams)
        self._own_order = OwnOrder(leases, seeds)
        self._main: _Main | None = None
        """The open loop whose loader is divided and counted."""
        self.newest_pass_length = 0
        """Length of the loader that has yielded the newest batch; 0 while that is unknown."""
        self._open_loops = 0
        self._by_epoch = False
        self._uncounted = 0
        """Batches of a stream whose length is not known yet."""

    @property
    def between_epochs(self) -> bool:
        """Whether the script has epochs, and is outside its loop over batches."""
        return self._by_epoch and not self._open_loops

    def batches(
        self,
        loader: Any,
        *,
        shared: bool = True,
        by_epoch: bool = False,
        verify: bool = True,
        accumulation: int = 1,
        by: Division | None = None,
    ) -> Generator[Any]:
        """Yield batches without end. Of several loaders at the same time, only one is divided and counted.

        A new loop takes that place, because the script may have switched to it, or may have opened the older loop only
        to look at one batch. With `by="seed"` or private data, it runs beside the older loop instead.

        Raises:
            ConfigError: The loader cannot be divided, and `by` does not allow that.
        """
        request = LoopRequest(loader, shared, by_epoch, verify and self._leases.setup.verifies, accumulation, by)
        self._by_epoch = by_epoch
        self._open_loops += 1
        try:
            if self._main is None or self._main.request.loader is loader or _must_be_divided(request):
                was_replaced = yield from self._main_loop(request)
                while was_replaced and self._main is None:  # The script has returned to this loader.
                    was_replaced = yield from self._main_loop(request)
                if not was_replaced:
                    return
            yield from self._side_loop(request)
        finally:
            self._open_loops -= 1

    def close_files(self) -> None:
        """Give the files of the leased stream back, and end its workers."""
        self._streams.close_files()

    def _main_loop(self, request: LoopRequest) -> Generator[Any, None, bool]:
        """Yield and count batches, until the loader ends or a newer loop replaces this one. Return whether one has."""
        if self._main is not None:
            self._main.source.close()
            self._main = None
        main = _Main(request, self._choose_strategy(request, last_length=self.batches_per_pass))
        self._main = main
        try:
            for counted in main.source:
                self._count(counted)
                self.newest_pass_length = counted.pass_length
                yield counted.batch
            return self._main is not main
        finally:
            main.source.close()
            if self._main is main:
                self._main = None

    def _side_loop(self, request: LoopRequest) -> Generator[Any]:
        """Yield the batches of a loader that is read beside the main one."""
        assert self._main is not None
        if _must_be_divided(request) and request.loader is not self._main.request.loader:
            raise ConfigError(
                "the script reads two loaders from learner.batches at the same time, but Atoll can divide only one; "
                f"close the loop that is done. For the smaller loader, {BY_OWN_SEED}"
            )
        with contextlib.closing(self._choose_strategy(request._replace(shared=False), last_length=0)) as source:
            for counted in source:
                self.newest_pass_length = counted.pass_length
                yield counted.batch

    def _choose_strategy(self, request: LoopRequest, *, last_length: int) -> Generator[CountedBatch]:
        loader = request.loader
        if is_stream(loader):
            return self._streams.batches(request, last_length=last_length)
        if request.shared and rows_of(loader):
            return self._leased_rows.batches(request)
        if not _must_be_divided(request):
            return self._own_order.batches(request)
        if isinstance(loader, Sequence):
            return self._leased_rows.listed_batches(request)
        raise ConfigError(
            f"Atoll cannot divide this {type(loader).__name__}, because its data set has no rows or no len; give it "
            f"both, or, {BY_OWN_SEED}"
        )

    def _count(self, counted: CountedBatch) -> None:
        """Add a batch to the learner's passes. While the loader's length is unknown, batches are saved up for later."""
        self.batch_count += 1
        self.batches_per_pass = counted.pass_length
        self._uncounted += counted.weight
        passes = 0.0
        if counted.pass_length:
            passes = self._uncounted / counted.pass_length
            self._uncounted = 0
        self._leases.report_batch(passes, counted.draw, is_uneven=counted.is_uneven)


def _must_be_divided(request: LoopRequest) -> bool:
    return request.shared and request.by != "seed"
