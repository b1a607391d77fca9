"""The ways to draw a loader's batches. order.py chooses among them."""

import itertools
import math
import random
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from atoll.errors import ConfigError
from atoll.learner.api import SEED_MAX
from atoll.learner.data.division import Division
from atoll.learner.data.file_stream import LeasedStream, can_lease
from atoll.learner.data.leases import Leases
from atoll.learner.data.streams import RepeatedStream, batch_count, no_batches
from atoll.learner.notes import inform
from atoll.learner.pytorch.data.fingerprint import check_has_values, data_fingerprint, fields_of
from atoll.learner.pytorch.data.numbered_stream import (
    WINDOW_BATCHES,
    NumberedStream,
    check_ranks_differ,
    first_window,
    peek,
)
from atoll.learner.pytorch.data.own_generators import OwnGenerators, rank_seeds_of
from atoll.learner.pytorch.data.replay import Replay, rotated
from atoll.learner.pytorch.data.samplers import counts_own_rank_only, reorder, rows_of, share
from atoll.learner.pytorch.data.stream_files import chain_of, files_of, forget_position
from atoll.learner.pytorch.data.web_source import reorder_web, web_shuffles
from atoll.protocol.data_messages import DataSet, Fingerprint
from atoll.protocol.messages import Draw

BY_OWN_SEED = 'to let each site draw from all of it, so that some samples repeat, pass by="seed", or --divide-by seed'
EPOCH_SEEDS = 2**24
"""Limit on the seeds for `set_epoch`. It is small, because a stream usually adds the argument to its own seed."""
STREAMS_MAX = 4
"""Number of streams whose position is kept. It is limited, because a script may create a new stream in each epoch."""
Stream = LeasedStream | NumberedStream | RepeatedStream


class LoopRequest(NamedTuple):
    """One loop over a loader. The fields are the arguments of `Learner.batches`."""

    loader: Any
    shared: bool
    by_epoch: bool
    """Whether the script has epochs."""
    verify: bool
    accumulation: int
    by: Division | None


class CountedBatch(NamedTuple):
    """A batch, which is `weight / pass_length` of a pass over the data."""

    batch: Any
    pass_length: int
    """Batches in a pass over the loader; 0 while that is unknown."""
    weight: int = 1
    """Batches of the loader that all ranks together have just drawn; 0 if the stream counts its passes itself."""
    draw: Draw | None = None
    """Its order, if other learners may read the same samples in another one."""
    is_uneven: bool = False
    """Whether it may be unrepresentative of the data. Leased data states that when it is opened."""


class Seeds:
    """Derives one seed after another from the learner's."""

    def __init__(self, learner_seed: Callable[[], int]) -> None:
        self.count = 0
        self._learner_seed = learner_seed

    def draw(self) -> int:
        """Return the next seed."""
        self.count += 1
        return zlib.crc32(f"{self._learner_seed()} {self.count}".encode()) % SEED_MAX


class Streams:
    """Reads loaders without random access. Each keeps its place from one loop to the next."""

    def __init__(self, leases: Leases, seeds: Seeds, run_epochs: Callable[[], float]) -> None:
        self._leases = leases
        self._seeds = seeds
        self._run_epochs = run_epochs
        self._recent: deque[Stream] = deque(maxlen=STREAMS_MAX)
        self._leased: LeasedStream | None = None

    def batches(self, request: LoopRequest, *, last_length: int) -> Generator[CountedBatch]:
        """Return the batches of a stream. `last_length` is the length of the previous training loader, or 0."""
        stream = self._find(request.loader)
        if stream is None:
            stream = self._open(request)
            self._recent.append(stream)
            if isinstance(request.loader, Iterator) and isinstance(stream, RepeatedStream) and not stream.length:
                stream.length = last_length  # The script creates a new iterator over the same data for each epoch.
        if isinstance(stream, LeasedStream):
            return (CountedBatch(batch, stream.length, weight=0) for batch in stream.batches)
        return (CountedBatch(batch, stream.length, draw=stream.draw, is_uneven=True) for batch in stream.batches)

    def close_files(self) -> None:
        """Give the files of the leased stream back, and end its workers."""
        if self._leased is None:
            return
        self._leased.batches.close()
        if self._leased in self._recent:
            self._recent.remove(self._leased)
        self._leased = None

    def _find(self, loader: Any) -> Stream | None:
        return next((stream for stream in self._recent if _identity(stream.loader) == _identity(loader)), None)

    def _open(self, request: LoopRequest) -> Stream:
        """Open a stream over leased files if possible, or else over leased batch numbers, or else all of the loader."""
        leased = self._lease_files(request) if request.shared else None
        if leased is not None:
            return leased
        loader = request.loader
        dataset = chain_of(loader)[-1]
        if web_shuffles(dataset):  # Batch numbers mean nothing in a random order.
            if request.shared and request.by != "seed":
                raise ConfigError(
                    "Atoll cannot divide this shuffled WebDataset; remove resampled=True and any with_epoch, repeat or "
                    f"slice, or, {BY_OWN_SEED}"
                )
            reorder_web(dataset, self._seeds.draw())
        elif request.shared:
            return self._open_unknown(request)
        return RepeatedStream(loader, self._seeds.draw() % EPOCH_SEEDS, by_epoch=request.by_epoch)

    def _open_unknown(self, request: LoopRequest) -> Stream:
        """Start a stream's own iterator, and divide it by batches unless the script has asked for seeds."""
        leases = self._leases
        loader = request.loader
        self.close_files()
        forget_position(loader)
        seed = self._seeds.draw() if request.by == "seed" else 0
        stream = RepeatedStream(loader, seed % EPOCH_SEEDS, by_epoch=request.by_epoch)
        stream.generators = partial(OwnGenerators, rank_seeds_of(leases))
        drawn_rows = leases.reading.drawn_rows
        with leases.skipping(is_opening=True):
            peek(stream, 1)
            if leases.reading.has_files or leases.reading.drawn_rows != drawn_rows:
                stream.generators = None  # The stream calls `atoll.files` or `atoll.Sampler`, which divide it.
                return stream
            if isinstance(loader, Iterator) and request.by is None:  # It may hold a site's seed, or a loop's state.
                raise ConfigError(
                    f"the loader is a {type(loader).__name__}, which Atoll divides only on request; if it is endless "
                    f'and the same at all sites, pass by="batches", or --divide-by batches; {BY_OWN_SEED}'
                )
            window = first_window(stream)
        if request.verify:
            check_ranks_differ(window, leases)
        if request.by == "seed":
            self._log_division("seed")
            stream.draw = Draw(batch_count(getattr(loader, "dataset", loader)), seed, stream_ranks=leases.setup.ranks)
            return stream
        if request.verify:
            check_has_values(window)
        self._log_division("batches")
        return NumberedStream(stream, window, leases, verify=request.verify)

    def _log_division(self, unit: str) -> None:
        if self._leases.setup.rank == 0:
            inform(f"the sites divide this stream by {unit}")

    def _lease_files(self, request: LoopRequest) -> LeasedStream | None:
        """Return a stream over leased files; None if the loader has no known files."""
        leases = self._leases
        files = files_of(request.loader, leases.setup._replace(verifies=request.verify), request.by)
        if files is None or not can_lease(files):
            return None
        epochs = partial(self._counted_epochs, by_epoch=request.by_epoch)
        stream = LeasedStream(
            request.loader,
            files,
            batch_count(request.loader),
            self._seeds.draw(),
            leases,
            epochs,
            verify=request.verify,
        )
        self.close_files()
        self._leased = stream
        self._log_division(f"{sum(map(len, stream.names)):,} files or ranges of rows")
        return stream

    def _counted_epochs(self, *, by_epoch: bool) -> float:
        """Return the length of the run in epochs; inf if only the script counts them, and 0 if nobody does."""
        epochs = self._run_epochs()
        return math.inf if by_epoch and not epochs else epochs


class SharedDataset:
    """Reads the rows that the syncer leases from a data set with random access."""

    def __init__(self, leases: Leases, streams: Streams) -> None:
        self._leases = leases
        self._streams = streams
        self._dataset: Any = None
        self._description: DataSet | None = None
        self._replay: Replay | None = None
        """The custom sampler that the learners share. It outlasts loaders that are created for each epoch."""

    def batches(self, request: LoopRequest) -> Generator[CountedBatch]:
        """Yield batches without end."""
        loader = request.loader
        if isinstance(request.by, Mapping):
            raise ConfigError("a mix in by= replaces a stream, but this loader has a sampler; give that the weights")
        self._streams.close_files()
        dataset = self._describe(request)
        length = batch_count(loader)
        ranks = 1 if counts_own_rank_only(loader) else self._leases.setup.ranks
        # A pass over leased rows is endless, unless another loop takes over the loader's persistent workers. Then a
        # new pass begins. `share` returns None for a custom sampler.
        while (restore := share(loader, self._leases, dataset)) is not None:
            for batch in _one_pass(loader, restore):
                yield CountedBatch(batch, length, weight=ranks)
        yield from self._replayed_batches(request, dataset, ranks)

    def listed_batches(self, request: LoopRequest) -> Generator[CountedBatch]:
        """Yield the leased items of a list of batches, without end. As in a plain loop, each rank has its own list."""
        batches = request.loader
        if isinstance(request.by, Mapping):
            raise ConfigError(
                f"a mix needs a DataLoader to batch its rows, but the loader is a {type(batches).__name__}"
            )
        if not batches:
            raise no_batches(batches)
        self._streams.close_files()
        fingerprint: Fingerprint = ()
        if request.verify:
            fingerprint = data_fingerprint(DataLoader(batches))
            check_ranks_differ([fields_of(batch) for batch in itertools.islice(batches, WINDOW_BATCHES)], self._leases)
        feed = self._leases.open_rows(DataSet(len(batches), fingerprint, is_strict=request.verify), is_uneven=True)
        for position in feed.positions(shuffle=self._leases.setup.is_adopted):
            feed.report_drawn()
            yield CountedBatch(batches[position % len(batches)], len(batches))

    def _describe(self, request: LoopRequest) -> DataSet:
        """Return the properties by which the syncer recognizes the loader's data set."""
        loader = request.loader
        if (
            self._description is None
            or loader.dataset is not self._dataset
            or rows_of(loader) != self._description.rows
        ):
            fingerprint = data_fingerprint(loader) if request.verify else ()
            description = DataSet(rows_of(loader), fingerprint, is_strict=request.verify)
            if description != self._description:  # A script may create the same data set again for each epoch.
                self._replay = None
            self._description = description
            self._dataset = loader.dataset
        return self._description

    def _replayed_batches(self, request: LoopRequest, dataset: DataSet, ranks: int) -> Iterator[CountedBatch]:
        """Yield the leased batches of a custom sampler."""
        if self._replay is None:
            # If the loader does not divide its batches among the ranks, the sampler keeps its own seeds. With a common
            # seed, all ranks would draw the same batches.
            seed = self._leases.setup.order_id if ranks == 1 else None
            self._replay = Replay(seed, request.accumulation)
        replay = self._replay
        while True:
            restore = replay.install(request.loader, partial(replay.leased, self._leases, dataset))
            for batch in _one_pass(request.loader, restore):
                yield CountedBatch(batch, replay.length, draw=replay.draw)


class OwnOrder:
    """Reads all of a loader with random access, in an order of this learner's own."""

    def __init__(self, leases: Leases, seeds: Seeds) -> None:
        self._leases = leases
        self._seeds = seeds

    def batches(self, request: LoopRequest) -> Generator[CountedBatch]:
        """Yield batches without end."""
        while True:
            length = batch_count(request.loader)
            is_empty = True
            for batch in self._next_pass(request):
                is_empty = False
                yield CountedBatch(batch, length, is_uneven=isinstance(request.loader, Sequence))
            if is_empty:
                raise no_batches(request.loader)

    def _next_pass(self, request: LoopRequest) -> Iterator[Any]:
        loader = request.loader
        epoch = self._seeds.count
        seed = self._seeds.draw()
        if hasattr(getattr(loader, "dataset", None), "set_epoch"):
            loader.dataset.set_epoch(epoch)
        if isinstance(loader, Sequence):
            return rotated(loader, random.Random(seed))
        restore = reorder(loader, seed, self._leases.setup.ranks, request.accumulation, epoch)
        return _one_pass(loader, restore)


def _identity(loader: Any) -> tuple[int, int | None]:
    """Return a key that stays the same if a script creates its loader again for each epoch."""
    return id(getattr(loader, "dataset", loader)), getattr(loader, "batch_size", None)


def _one_pass(loader: Any, restore: Callable[[], None]) -> Iterator[Any]:
    """Begin a pass with Atoll's endless sampler, and call `restore` once the first batch is drawn.

    Other loops over the same loader then get the script's sampler, and end as usual.
    """
    try:
        batches = iter(loader)
        first = list(itertools.islice(batches, 1))
    finally:
        restore()
    return itertools.chain(first, batches)
