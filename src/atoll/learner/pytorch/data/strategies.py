"""The three ways to draw a loader's batches: `SharedDataset`, `Streams` and `OwnOrder`. order.py chooses among them."""

from __future__ import annotations

import itertools
import math
import random
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from atoll.learner.api import SEED_MAX
from atoll.learner.data.file_stream import LeasedStream, can_lease
from atoll.learner.data.leases import Leases
from atoll.learner.data.streams import NumberedStream, RepeatedStream, batch_count, no_batches, stream_draw
from atoll.learner.notes import note_waste
from atoll.learner.pytorch.data.fingerprint import data_fingerprint
from atoll.learner.pytorch.data.indexed_stream import RowBlocks
from atoll.learner.pytorch.data.numbering import copy_loader, find_numbering, read_start, seed_for_rank, seeded_pass
from atoll.learner.pytorch.data.replay import Replay, rotated
from atoll.learner.pytorch.data.reseeding import has_seed, seeds_separate
from atoll.learner.pytorch.data.samplers import counts_own_rank_only, reorder, rows_of, share
from atoll.learner.pytorch.data.stream_files import chain_of, files_of
from atoll.learner.pytorch.data.web_source import reorder_web, web_shuffles
from atoll.protocol.messages import Draw

UNDIVIDED = (
    "Atoll cannot divide this loader, so each learner draws from it independently: an epoch covers about 75% of the "
    "data with two learners, and 63% with many. Use a DataLoader over a map-style data set"
)
FIRST_LEASE_STEPS = 3
"""Steps that the first lease of rows must last, because requests and answers are exchanged only at step boundaries."""
STREAMS_MAX = 4
"""Number of streams whose position is kept. It is limited, because a script may create a new stream in each epoch."""
Stream = LeasedStream | NumberedStream | RepeatedStream


class LoopRequest(NamedTuple):
    """One loop over a loader. The fields are the arguments of `Learner.batches`."""

    loader: Any
    shared: bool
    by_epoch: bool
    """Whether the script has epochs."""
    verify: bool | None
    accumulation: int
    by: str | None


class CountedBatch(NamedTuple):
    """A batch, which is `weight / pass_length` of a pass over the data."""

    batch: Any
    pass_length: int
    """Batches in a pass over the loader; 0 while that is unknown."""
    weight: int = 1
    """Batches of the loader that all ranks together have just drawn; 0 if the stream counts its passes itself."""
    draw: Draw | None = None
    """Its order, if other learners may read the same samples in another one."""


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
    ) -> Generator[CountedBatch, None, None]:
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
        if is_outermost:
            self._leases.uneven = True
        return (CountedBatch(batch, stream.length, draw=stream.draw) for batch in stream.batches)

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
        leases = self._leases
        # A stream between the epochs over files or rows is a validation.
        is_validation = request.by_epoch and leases.is_divided and leases.rows.layout is None
        if web_shuffles(dataset):  # Batch numbers mean nothing in a random order.
            reorder_web(dataset, self._seeds.draw())
            if is_shared:
                note_waste(UNDIVIDED)
        elif is_shared and not is_validation and not isinstance(loader, Iterator):
            return self._open_unknown(request)
        return RepeatedStream(loader, self._seeds.draw(), by_epoch=request.by_epoch)

    def _open_unknown(self, request: LoopRequest) -> Stream:
        """Start a stream a few times, to find out how the learners can share it."""
        leases = self._leases
        loader = request.loader
        self.close_files()
        trial = copy_loader(loader)
        batches, uses_leases = self._begin_pass(trial)
        if uses_leases:
            return RepeatedStream(loader, self._seeds.draw(), by_epoch=request.by_epoch, first_pass=batches)
        start = read_start(batches)
        del batches  # This ends the loader's workers.
        rank_seed = 0 if request.verify is False else seed_for_rank(loader, start, leases)
        numbering = find_numbering(loader, trial, start, rank_seed, leases)
        if self._can_reseed(trial):
            return self._reseed(request)
        return NumberedStream(loader, numbering, leases, self._seeds.draw(), may_be_new=request.verify is False)

    def _can_reseed(self, loader: Any) -> bool:
        """Return the first rank's verdict. All ranks try, because drawing a batch may be a collective."""
        return has_seed(loader) and self._leases.agree(seeds_separate(loader))

    def _begin_pass(self, loader: Any) -> tuple[Iterator[Any], bool]:
        """Return the batches of a first pass, and whether the stream itself uses `atoll.files` or `atoll.Sampler`."""
        leases = self._leases
        rows_before = (leases.rows.dataset_rows, leases.drawn)

        def uses_leases() -> bool:
            return bool(leases.feeds.feeds) or (leases.rows.dataset_rows, leases.drawn) != rows_before

        batches = seeded_pass(loader, until=uses_leases)
        first = list(itertools.islice(batches, 1))
        return itertools.chain(first, batches), uses_leases()

    def _reseed(self, request: LoopRequest) -> RepeatedStream:
        """Read a stream with this learner's seed. If it has a length, the syncer computes the share of repeats."""
        seed = self._seeds.draw()
        stream = RepeatedStream(request.loader, seed, by_epoch=request.by_epoch)
        stream.draw = stream_draw(request.loader, seed, self._leases.ranks)
        if not stream.length:
            note_waste(UNDIVIDED)
        return stream

    def _lease_files(self, request: LoopRequest) -> LeasedStream | None:
        """Return a stream over leased files; None if the loader has no known files, or is a validation."""
        leases = self._leases
        files = files_of(request.loader, leases, request.by)
        if files is None or not can_lease(files):
            return None
        epochs = partial(self._counted_epochs, by_epoch=request.by_epoch)
        stream = LeasedStream(request.loader, files, batch_count(request.loader), self._seeds.draw(), leases, epochs)
        stream.is_indexed_stream = request.verify is not False and isinstance(files.sources[0], RowBlocks)
        has_same_files = self._leased is not None and self._leased.names == stream.names
        if request.by_epoch and leases.is_divided and not has_same_files:
            return None  # Other files between the epochs of a script are a validation.
        self.close_files()
        self._leased = stream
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
        self._replay: Replay | None = None
        """The custom sampler that the learners share. It outlasts loaders that are created for each epoch."""

    def batches(self, request: LoopRequest) -> Generator[CountedBatch, None, None]:
        """Yield batches without end."""
        loader = request.loader
        self.is_active = True
        self._use_dataset(request)
        length = batch_count(loader)
        ranks = 1 if counts_own_rank_only(loader) else self._leases.ranks
        self._leases.rows.first_rows_min = _first_lease_rows(loader, ranks, request.accumulation)
        try:
            # A pass over leased rows is endless, unless another loop takes over the loader's persistent workers. Then a
            # new pass begins. `share` returns None for a custom sampler.
            while (restore := share(loader, self._leases)) is not None:
                for batch in _one_pass(loader, restore):
                    yield CountedBatch(batch, length, weight=ranks)
            yield from self._replayed_batches(request, ranks)
        finally:
            self.is_active = False

    def _use_dataset(self, request: LoopRequest) -> None:
        """Make the loader's data set the shared one, in place of any other."""
        loader = request.loader
        rows = self._leases.rows
        # A script with epochs may create the same data set again for each.
        may_be_same = loader.dataset is self._dataset or request.by_epoch
        is_same = may_be_same and rows_of(loader) == batch_count(self._dataset)
        has_read_stream = rows.layout is not None
        if has_read_stream or (self._leases.is_divided and self._dataset is not None and not is_same):
            rows.switch()
            self._replay = None
        self._streams.close_files()
        self._dataset = loader.dataset
        if request.verify is not False and rows.fingerprint is None:
            rows.fingerprint = data_fingerprint(loader)
            rows.strict = bool(request.verify)

    def _replayed_batches(self, request: LoopRequest, ranks: int) -> Iterator[CountedBatch]:
        """Yield the leased batches of a custom sampler."""
        if self._replay is None:
            # If the loader does not divide its batches among the ranks, the sampler keeps its own seeds. With a common
            # seed, all ranks would draw the same batches.
            seed = self._leases.order_id if ranks == 1 else None
            self._replay = Replay(seed, request.accumulation)
        replay = self._replay
        self._leases.uneven = True
        while True:
            restore = replay.install(request.loader, partial(replay.leased, self._leases))
            for batch in _one_pass(request.loader, restore):
                yield CountedBatch(batch, replay.length, draw=replay.draw)


class OwnOrder:
    """Reads all of a loader with random access, in an order of this learner's own."""

    def __init__(self, leases: Leases, seeds: Seeds) -> None:
        self._leases = leases
        self._seeds = seeds

    def batches(self, request: LoopRequest) -> Generator[CountedBatch, None, None]:
        """Yield batches without end."""
        while True:
            length = batch_count(request.loader)
            is_empty = True
            for batch in self._next_pass(request):
                is_empty = False
                yield CountedBatch(batch, length)
            if is_empty:
                raise no_batches(request.loader)

    def _next_pass(self, request: LoopRequest) -> Iterator[Any]:
        loader = request.loader
        epoch = self._seeds.count
        seed = self._seeds.draw()
        if hasattr(getattr(loader, "dataset", None), "set_epoch"):
            loader.dataset.set_epoch(epoch)
        if isinstance(loader, Sequence):
            self._leases.uneven = True
            return rotated(loader, random.Random(seed))
        restore = reorder(loader, seed, self._leases.ranks, request.accumulation, epoch)
        return _one_pass(loader, restore)


def _first_lease_rows(loader: Any, ranks: int, accumulation: int) -> int:
    """Return the rows that all ranks need to fill their loaders' queues and train FIRST_LEASE_STEPS steps."""
    rows = rows_of(loader)
    batch_rows = math.ceil(rows / (batch_count(loader) or rows))
    prefetch_factor = getattr(loader, "prefetch_factor", None) or 0
    prefetched_batches = getattr(loader, "num_workers", 0) * prefetch_factor + 1
    return batch_rows * ranks * (FIRST_LEASE_STEPS * accumulation + prefetched_batches)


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
