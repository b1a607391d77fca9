"""The three ways to draw a loader's batches: `SharedDataset`, `Streams` and `OwnOrder`. order.py chooses among them."""

import itertools
import math
import random
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from atoll.errors import ConfigError
from atoll.learner.api import SEED_MAX
from atoll.learner.data.division import Division
from atoll.learner.data.file_stream import LeasedStream, can_lease
from atoll.learner.data.leases import Leases
from atoll.learner.data.streams import RepeatedStream, batch_count, no_batches
from atoll.learner.notes import inform, note
from atoll.learner.pytorch.data.fingerprint import data_fingerprint
from atoll.learner.pytorch.data.numbered_stream import NumberedStream, check_ranks_differ, first_window, peek
from atoll.learner.pytorch.data.own_generators import OwnGenerators, rank_seeds_of
from atoll.learner.pytorch.data.replay import Replay, rotated
from atoll.learner.pytorch.data.samplers import counts_own_rank_only, reorder, rows_of, share
from atoll.learner.pytorch.data.stream_files import chain_of, files_of, forget_position
from atoll.learner.pytorch.data.web_source import reorder_web, web_shuffles
from atoll.protocol.data_messages import DataSet
from atoll.protocol.messages import Draw

UNDIVIDED = (
    "Atoll cannot divide this loader, so each learner draws from it independently: an epoch covers about 75% of the "
    "data with two learners, and 63% with many. Use a DataLoader over a map-style data set"
)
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

    @property
    def has_leased_files(self) -> bool:
        """Whether the learners divide the files of one of the streams."""
        return self._leased is not None

    def batches(
        self, request: LoopRequest, *, may_share: bool, is_outermost: bool, last_length: int
    ) -> Generator[CountedBatch]:
        """Return the batches of a stream. `last_length` is the length of the previous training loader, or 0."""
        stream = self._find(request.loader)
        if stream is None:
            stream = self._open(request, is_shared=may_share and is_outermost)
            self._recent.append(stream)
            is_iterator = isinstance(request.loader, Iterator)
            if is_iterator and is_outermost and isinstance(stream, RepeatedStream) and not stream.length:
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

    def _open(self, request: LoopRequest, *, is_shared: bool) -> Stream:
        """Open a stream over leased files if possible, or else over leased batch numbers, or else all of the loader."""
        leased = self._lease_files(request) if is_shared else None
        if leased is not None:
            return leased
        loader = request.loader
        dataset = chain_of(loader)[-1]
        # A stream between the epochs over files or rows is a validation.
        has_numbered = any(isinstance(stream, NumberedStream) and stream.is_open for stream in self._recent)
        is_validation = request.by_epoch and self._leases.reading.is_divided and not has_numbered
        # A generator may hold a site's own seed, or a loop's state. So it is divided only on request.
        is_own_generator = isinstance(loader, Iterator) and request.by is None
        if web_shuffles(dataset):  # Batch numbers mean nothing in a random order.
            reorder_web(dataset, self._seeds.draw())
            if is_shared and request.by != "seed":
                note(UNDIVIDED)
        elif is_shared and not is_validation and not is_own_generator:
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
            window = first_window(stream)
        if request.verify:
            check_ranks_differ(window, leases)
        if request.by == "seed":
            self._log_division("seed")
            stream.draw = Draw(batch_count(getattr(loader, "dataset", loader)), seed, stream_ranks=leases.setup.ranks)
            return stream
        self._log_division("batches")
        return NumberedStream(stream, window, leases, verify=request.verify)

    def _log_division(self, unit: str) -> None:
        if self._leases.setup.rank == 0:
            inform(f"the sites divide this stream by {unit}")

    def _lease_files(self, request: LoopRequest) -> LeasedStream | None:
        """Return a stream over leased files; None if the loader has no known files, or is a validation."""
        leases = self._leases
        is_between_epochs = request.by_epoch and leases.reading.is_divided
        try:
            files = files_of(request.loader, leases.setup, request.by)
        except ConfigError:
            if is_between_epochs:
                return None  # `--divide-by` also reaches a validation, which needs no rows.
            raise
        if files is None or not can_lease(files):
            return None
        epochs = partial(self._counted_epochs, by_epoch=request.by_epoch)
        stream = LeasedStream(request.loader, files, batch_count(request.loader), self._seeds.draw(), leases, epochs)
        has_same_files = self._leased is not None and self._leased.names == stream.names
        if is_between_epochs and not has_same_files:
            return None  # Other files between the epochs of a script are a validation.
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
        self.is_active = False
        """Whether a loop over such rows is open."""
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
        self.is_active = True
        try:
            # A pass over leased rows is endless, unless another loop takes over the loader's persistent workers. Then a
            # new pass begins. `share` returns None for a custom sampler.
            while (restore := share(loader, self._leases, dataset)) is not None:
                for batch in _one_pass(loader, restore):
                    yield CountedBatch(batch, length, weight=ranks)
            yield from self._replayed_batches(request, dataset, ranks)
        finally:
            self.is_active = False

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
