"""Chooses how the learners divide a loader's data.

    data with random access    a plain sampler    they lease rows of one shuffled order (data/sampler.py)
                               any other          they lease batches of the script's own sampler (replay.py)
    a stream                   of known files     they lease the files (data/file_stream.py)
                               any other          they lease batch numbers, or use different seeds (data/streams.py)

A learner reads private data, and a loader within the loop over another, by itself with its own seed.
"""

from __future__ import annotations

import itertools
import math
import random
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar
from weakref import WeakValueDictionary

import torch
from torch.utils.data import BatchSampler, IterableDataset, SequentialSampler
from torch.utils.data.distributed import DistributedSampler

from atoll.learner.api import SEED_MAX
from atoll.learner.data.file_stream import LeasedStream, can_lease
from atoll.learner.data.leases import Leases
from atoll.learner.data.permutation import rows_at
from atoll.learner.data.sampler import CHUNK_ROWS, Sampler
from atoll.learner.data.streams import Stream, batch_count, no_batches
from atoll.learner.notes import note
from atoll.learner.pytorch.data.fingerprint import data_fingerprint
from atoll.learner.pytorch.data.replay import Replay, replace_iter, rotated, samplers_of
from atoll.learner.pytorch.data.stream_files import chain_of, files_of, reorder_web, web_shuffles

Batch = TypeVar("Batch")
Counted = tuple[Any, int, int]
"""A batch, and the arguments of `DataOrder._count` for it."""
PLAIN = {"RandomSampler", "SeedableRandomSampler", "SequentialSampler", "DistributedSampler"}
"""Samplers of PyTorch and Accelerate that can draw each row once. Their subclasses may do anything."""
UNDIVIDED = (
    "Atoll cannot divide this loader, so each learner draws from it independently: an epoch covers about 75% of the "
    "data with two learners, and 63% with many. Use a DataLoader over a map-style data set"
)
LEAST_STEPS = 3
"""Steps that the first lease of rows must last, because requests and answers are exchanged only at step boundaries."""
STREAMS_MAX = 4
"""Streams that keep their place between epochs. A script may create a new one for each."""


class DataOrder:
    """Draws the batches of `Learner.batches`, and counts them in passes over the data.

    Args:
        reader: The learner's leases.
        seed: Returns the learner's seed.
        epochs: Returns the length of the run in epochs, or 0.
    """

    def __init__(self, reader: Leases, *, seed: Callable[[], int], epochs: Callable[[], float] = float) -> None:
        self._reader = reader
        self._seed = seed
        self._epochs = epochs
        self._open_loops = self._turns = 0
        self._sharing = self._by_epoch = False
        self._loops: WeakValueDictionary[int, Generator[Any, None, None]] = WeakValueDictionary()
        """The newest loop over each loader, by the loader's id."""
        self._streams: deque[Stream | LeasedStream] = deque(maxlen=STREAMS_MAX)
        self._replay: Replay | None = None
        """The custom sampler that the learners share. It outlasts loaders that are created for each epoch."""
        self._dataset: Any = None
        """The newest data set whose rows were shared."""
        self._leased: LeasedStream | None = None
        self._uncounted = 0
        """Batches of a stream whose length is not known yet."""
        self.batch_count = self.batches_per_pass = 0
        """Batches drawn from the training loader, and its length; 0 while that is unknown."""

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
        verify: bool | None = None,
        accumulation: int = 1,
    ) -> Generator[Any, None, None]:
        """Yield batches without end. Of several loaders at the same time, only the first is shared and counted.

        A new loop over the same loader takes the place of the first, which may be a forgotten peek at one batch.
        """
        if (older := self._loops.pop(id(loader), None)) is not None:
            older.close()
        self._loops[id(loader)] = loop = self._loop(loader, shared, by_epoch, verify, accumulation)
        yield from loop
        if self._loops.get(id(loader)) is not loop:
            yield from self._loop(loader, shared, by_epoch, verify, accumulation)

    def _loop(
        self, loader: Any, shared: bool, by_epoch: bool, verify: bool | None, accumulation: int
    ) -> Generator[Any, None, None]:
        self._reader.has_private_loader |= not shared
        self._by_epoch = by_epoch
        counts = not self._open_loops
        may_share = shared and self._reader.choice.shared and not self._sharing
        if _is_stream(loader):
            stream = self._stream(loader, may_share=may_share)
            self._reader.uneven |= counts and isinstance(stream, Stream)
            source = ((batch, stream.length, int(isinstance(stream, Stream))) for batch in stream.batches)
        elif may_share and _rows_of(loader) and not (self._leased and (by_epoch or self._open_loops)):
            source = self._shared(loader, verify, accumulation)
        else:
            if may_share and self._epochs() and not self.batch_count:
                note(UNDIVIDED)
            source = self._in_own_order(loader, accumulation)
        self._open_loops += 1
        try:
            for batch, length, batches in source:
                if counts:
                    self._count(length, batches)
                yield batch
        finally:
            self._open_loops -= 1
            source.close()

    def _shared(self, loader: Any, verify: bool | None, accumulation: int) -> Generator[Counted, None, None]:
        reader = self._reader
        rows = _rows_of(loader)
        self._sharing = True
        # A script with epochs may create the same data set again for each.
        is_other = rows != batch_count(self._dataset) or not (loader.dataset is self._dataset or self._by_epoch)
        if reader.is_divided and self._dataset is not None and is_other:
            reader.rows.switch()
            self._replay = None
        self.close_files()
        self._dataset = loader.dataset
        if verify is not False and reader.rows.fingerprint is None:
            reader.rows.fingerprint = data_fingerprint(loader)
            reader.rows.strict = bool(verify)
        length = batch_count(loader)
        ranks = 1 if _has_own_rows(loader) else reader.ranks
        prefetched = getattr(loader, "num_workers", 0) * (getattr(loader, "prefetch_factor", 0) or 0) + 1
        reader.rows.first_least = -(-rows // (length or rows)) * ranks * (LEAST_STEPS * accumulation + prefetched)
        try:
            while restore := share(loader, reader):  # another loop over persistent workers can end a pass
                yield from ((batch, length, ranks) for batch in _one_pass(loader, restore))
            # Ranks may differ only in their seeds, unless a known sampler divides the batches among them.
            replay = self._replay = self._replay or Replay(reader.run_id if ranks == 1 else "", accumulation)
            reader.uneven = True
            while True:
                restore = replay.install(loader, partial(replay.leased, reader))
                yield from ((batch, replay.length, 1) for batch in _one_pass(loader, restore))
        finally:
            self._sharing = False

    def _in_own_order(self, loader: Any, accumulation: int) -> Generator[Counted, None, None]:
        while True:
            seed = self._next_seed()
            count = 0
            length = batch_count(loader)
            if hasattr(getattr(loader, "dataset", None), "set_epoch"):
                loader.dataset.set_epoch(self._turns - 1)
            if isinstance(loader, Sequence):
                batches = rotated(loader, random.Random(seed))
                self._reader.uneven = True
            else:
                batches = _one_pass(loader, reorder(loader, seed, self._reader.ranks, accumulation, self._turns - 1))
            for batch in batches:
                count += 1
                yield batch, length, 1
            if not count:
                raise no_batches(loader)

    def _count(self, length: int, batches: int) -> None:
        """Count a batch. batches: how many of the loader's it stands for; 0 if its stream counts passes itself."""
        self.batch_count += 1
        self.batches_per_pass = length
        self._uncounted = self._uncounted + batches
        self._reader.add_passes(self._uncounted / length if length else 0.0)
        self._uncounted = 0 if length else self._uncounted

    def _stream(self, loader: Any, *, may_share: bool) -> Stream | LeasedStream:
        """Return the stream of an earlier epoch, or begin one."""
        for stream in self._streams:
            if _identity(stream.loader) == _identity(loader):
                return stream
        reader = self._reader if may_share and not self._open_loops else None
        self._streams.append(stream := self._new_stream(loader, reader))
        if reader and not getattr(stream, "divides", True) and not isinstance(loader, Iterator):
            note(UNDIVIDED)
        if isinstance(loader, Iterator) and not self._open_loops:  # the script creates an iterator for each epoch
            stream.length = stream.length or self.batches_per_pass
        return stream

    def _new_stream(self, loader: Any, reader: Any) -> Stream | LeasedStream:
        """Create a stream for this loader. `reader` is None if it is not shared."""
        files = reader and files_of(loader, reader.rank, reader.ranks)
        if files and can_lease(files):
            epochs = partial(_counted_epochs, self._epochs, by_epoch=self._by_epoch)
            stream = LeasedStream(loader, files, batch_count(loader), self._next_seed(), reader, epochs)
            # Between the epochs of a script, another stream is a validation.
            if not (self._by_epoch and reader.is_divided) or (self._leased and self._leased.names == stream.names):
                self.close_files()
                self._leased = stream
                return stream
        if web_shuffles(dataset := chain_of(loader)[-1]):
            reorder_web(dataset, self._next_seed())
            reader = None  # skipping in a random order divides nothing
        return Stream(loader, self._next_seed(), reader, by_epoch=self._by_epoch)

    def close_files(self) -> None:
        """Give the files of an earlier stream back, and end its workers."""
        if self._leased is not None:
            self._leased.batches.close()
            if self._leased in self._streams:
                self._streams.remove(self._leased)
        self._leased = None

    def _next_seed(self) -> int:
        self._turns += 1
        return zlib.crc32(f"{self._seed()} {self._turns}".encode()) % SEED_MAX


def _counted_epochs(run_epochs: Callable[[], float], *, by_epoch: bool) -> float:
    return run_epochs() or (math.inf if by_epoch else 0)


def _identity(loader: Any) -> tuple[int, int | None]:
    """Return a key that stays the same if a script creates its loader again for each epoch."""
    return id(getattr(loader, "dataset", loader)), getattr(loader, "batch_size", None)


def _is_stream(loader: Any) -> bool:
    if isinstance(loader, Sequence):
        return False
    return not samplers_of(loader) or isinstance(getattr(loader, "dataset", None), IterableDataset)


def _has_own_rows(loader: Any) -> bool:
    """Return whether a loader's length counts only this rank's batches."""
    distributed = any(isinstance(sampler, DistributedSampler) for sampler in samplers_of(loader))
    return distributed or type(loader).__module__.startswith("accelerate.")


def _rows_of(loader: Any) -> int:
    return batch_count(getattr(loader, "dataset", None))


def _one_pass(loader: Any, restore: Callable[[], None]) -> Iterator[Any]:
    """Begin a pass, and then restore the loader's sampler so that other loops over it still end."""
    try:
        first = list(itertools.islice(batches := iter(loader), 1))
    finally:
        restore()
    return itertools.chain(first, batches)


def share(loader: Any, reader: Leases) -> Callable[[], None] | None:
    """Let the next pass draw this learner's rows. Returns a function that undoes this; None for a custom sampler."""
    for outer, own in itertools.pairwise([loader, *samplers_of(loader)]):
        if is_plain := _is_plain(loader, outer, own):
            outer.sampler = Sampler(loader.dataset, shuffle=_shuffles(own))
        if isinstance(inner := getattr(outer, "sampler", None), Sampler):
            inner.reader = reader
            inner.split_again = type(loader).__module__.startswith("accelerate.")
            return partial(setattr, outer, "sampler", own) if is_plain else lambda: None
    return None


def reorder(loader: Any, seed: int, ranks: int, accumulation: int = 1, epoch: int = 0) -> Callable[[], None]:
    """Let passes over a loader follow this learner's seed, from this epoch on. Returns a function that undoes this."""
    samplers = samplers_of(loader)
    if not samplers or _is_stream(loader) or isinstance(samplers[-1], Sampler):
        return lambda: None
    *_, outer, own = loader, *samplers
    same_on_all_ranks = ranks == 1 or _has_own_rows(loader)
    if _is_plain(loader, outer, own):
        chance = random.Random(f"{seed} {epoch} {same_on_all_ranks or torch.initial_seed()}")
        return replace_iter(own, partial(_plain_rows, own, _rows_of(loader), chance))
    replay = Replay(str(seed) if same_on_all_ranks else "", accumulation)
    return replay.install(loader, partial(replay.whole, itertools.count(epoch), random.Random(seed)))


def _is_plain(loader: Any, outer: Any, own: Any) -> bool:
    """Return whether the sampler `own` draws each row once, and `outer` only batches them."""
    is_whole = isinstance(own, DistributedSampler) or batch_count(own) == _rows_of(loader)
    is_known = type(own).__name__ in PLAIN and type(outer).__iter__ is BatchSampler.__iter__
    return is_known and is_whole and not getattr(own, "replacement", False)


def _shuffles(plain: Any) -> bool:
    return getattr(plain, "shuffle", not isinstance(plain, SequentialSampler))


def _plain_rows(plain: Any, rows: int, chance: random.Random) -> Iterator[int]:
    """Yield a pass of a plain sampler, which would itself list all rows. A fixed order begins anywhere."""
    rank = getattr(plain, "rank", 0)
    ranks = getattr(plain, "num_replicas", 1)
    key = chance.getrandbits(48)
    for start in range(0, end := len(plain) * ranks, CHUNK_ROWS * ranks):
        stop = min(start + CHUNK_ROWS * ranks, end)
        found = rows_at(start, stop, rows, str(key)) if _shuffles(plain) else range(key + start, key + stop)
        yield from (int(row) % rows for row in found[rank::ranks])
