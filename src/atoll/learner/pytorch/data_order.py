"""Goes over a loader's data: shared with the other learners, or in an order of this learner's own."""

from __future__ import annotations

import itertools
import random
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, TypeVar
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler
from torch.utils.data.distributed import DistributedSampler

from atoll.learner.api import SEED_MAX
from atoll.learner.data.sampler import DataReader, Sampler
from atoll.learner.data.stream_leases import LeasedStream, units_of
from atoll.learner.data.streams import Stream, batch_count, no_batches
from atoll.learner.pytorch.data_fingerprint import data_fingerprint
from atoll.learner.pytorch.stream_files import chain_of, files_of, reorder_web, web_shuffles

Batch = TypeVar("Batch")
ORDERS = (RandomSampler, SequentialSampler, DistributedSampler)
"""Samplers that draw each row once."""
STREAMS_MAX = 4
"""Streams that keep their place between epochs. A script may create a new one for each."""
WINDOW_BATCHES = 2**14
"""Batches that are shuffled together if a sampler has no length."""


class DataOrder:
    """Draws the batches of `Learner.batches`, and counts them in passes over the data.

    Args:
        reader: The learner's `Leases`, which are also a `DataReader`.
        seed: Returns the learner's seed.
        epochs: Returns the length of the run in epochs, or 0.
    """

    def __init__(self, reader: Any, *, seed: Callable[[], int], epochs: Callable[[], float] = float) -> None:
        self._reader, self._seed, self._epochs = reader, seed, epochs
        self._open_loops = self._turns = 0
        self._sharing = self._by_epoch = False
        self._loops: WeakValueDictionary[int, Generator[Any, None, None]] = WeakValueDictionary()
        """The newest loop over each loader, by the loader's id."""
        self._streams: deque[Stream | LeasedStream] = deque(maxlen=STREAMS_MAX)
        self._uncounted = 0
        """Batches of a stream whose length is not known yet."""
        self.batch_count = self.batches_per_pass = 0
        """Batches drawn from the training loader, and its length; 0 while that is unknown."""

    @property
    def between_epochs(self) -> bool:
        """Whether the script has epochs, and is outside its loop over batches."""
        return self._by_epoch and not self._open_loops

    def batches(
        self, loader: Any, *, shared: bool = True, by_epoch: bool = False, verify: bool | None = None
    ) -> Generator[Any, None, None]:
        """Yield batches without end. Of several loaders at the same time, only the first is shared and counted.

        A new loop over the same loader takes the place of the first, which may be a forgotten peek at one batch.
        """
        if (older := self._loops.pop(id(loader), None)) is not None:
            older.close()
        self._loops[id(loader)] = loop = self._loop(loader, shared, by_epoch, verify)
        yield from loop
        if self._loops.get(id(loader)) is not loop:
            yield from self._loop(loader, shared, by_epoch, verify)

    def _loop(self, loader: Any, shared: bool, by_epoch: bool, verify: bool | None) -> Generator[Any, None, None]:
        self._reader.has_private_loader |= not shared
        self._by_epoch, counts = by_epoch, not self._open_loops
        may_share = shared and self._reader.choice.shared and not self._sharing
        length, ranks = batch_count(loader), 1 if _has_own_rows(loader) else self._reader.ranks
        stream, restore = None, None
        if _is_stream(loader):
            stream = self._stream(loader, may_share=may_share)
        elif may_share:
            restore = share(loader, self._reader)
        if restore and verify is not False and self._reader.rows.fingerprint is None:
            self._reader.rows.fingerprint, self._reader.rows.strict = data_fingerprint(loader), bool(verify)
        source = self._shared(loader, restore) if restore else self._in_own_order(loader)
        self._open_loops += 1
        try:
            for batch in source if stream is None else stream.batches:
                if counts:
                    batches = 0 if isinstance(stream, LeasedStream) else ranks if restore else 1
                    self._count(length if stream is None else stream.length, batches)
                yield batch
        finally:
            self._open_loops -= 1
            source.close()

    def _count(self, length: int, batches: int) -> None:
        """Count a batch. batches: how many of the loader's it stands for; 0 if its stream counts passes itself."""
        self.batch_count += 1
        self.batches_per_pass, self._uncounted = length, self._uncounted + batches
        self._reader.add_passes(self._uncounted / length if length else 0.0)
        self._uncounted = 0 if length else self._uncounted

    def _stream(self, loader: Any, *, may_share: bool) -> Stream | LeasedStream:
        """Return the stream of an earlier epoch, or begin one."""
        for stream in self._streams:
            if _identity(stream.loader) == _identity(loader):
                return stream
        reader = self._reader if may_share and not self._open_loops else None
        self._streams.append(stream := self._new_stream(loader, reader))
        if isinstance(loader, Iterator) and not self._open_loops:  # the script creates an iterator for each epoch
            stream.length = stream.length or self.batches_per_pass
        return stream

    def _new_stream(self, loader: Any, reader: Any) -> Stream | LeasedStream:
        """Create a stream for this loader. `reader` is None if it is not shared."""
        files = reader and files_of(loader, getattr(reader, "rank", 0), reader.ranks)
        if files and reader.rows.dataset_rows in (0, units_of(files.count)):
            return LeasedStream(loader, files, batch_count(loader), self._next_seed(), reader, self._epochs)
        if web_shuffles(dataset := chain_of(loader)[-1]):
            reorder_web(dataset, self._next_seed())
            reader = None  # skipping in a random order divides nothing
        return Stream(loader, self._next_seed(), reader, by_epoch=self._by_epoch)

    def _next_seed(self) -> int:
        self._turns += 1
        return zlib.crc32(f"{self._seed()} {self._turns}".encode()) % SEED_MAX

    def _shared(self, loader: Iterable[Batch], restore: Callable[[], None]) -> Generator[Batch, None, None]:
        self._sharing = True
        try:
            while True:
                for batch in loader:
                    restore()  # other loops over this loader still end
                    yield batch
                # Another loop over persistent workers has ended our pass, and removed the sampler.
                share(loader, self._reader)
        finally:
            restore()
            self._sharing = False

    def _in_own_order(self, loader: Any) -> Generator[Any, None, None]:
        while True:
            for part in (loader, getattr(loader, "dataset", None), *_samplers(loader)):
                if hasattr(part, "set_epoch"):
                    part.set_epoch(self._turns)
            seed, count = self._next_seed(), 0
            for batch in loader if reorder(loader, seed) else _rearranged(loader, seed):
                count += 1
                yield batch
            if not count:
                raise no_batches(loader)


def _identity(loader: Any) -> tuple[int, int | None]:
    """Return a key that stays the same if a script creates its loader again for each epoch."""
    return id(getattr(loader, "dataset", loader)), getattr(loader, "batch_size", None)


def _is_stream(loader: Any) -> bool:
    if isinstance(loader, Sequence):
        return False
    return not _samplers(loader) or isinstance(getattr(loader, "dataset", None), IterableDataset)


def _has_own_rows(loader: Any) -> bool:
    """Return whether a loader's length counts only this rank's batches."""
    distributed = any(isinstance(sampler, DistributedSampler) for sampler in _samplers(loader))
    return distributed or type(loader).__module__.startswith("accelerate.")


class Rearranged:
    """Wraps a sampler without a seed. While `order_seed` is set, new passes yield its batches in another order."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner
        self.order_seed: int | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "inner"), name)

    def __len__(self) -> int:
        return len(self.inner)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.inner) if self.order_seed is None else self._draw(random.Random(self.order_seed))

    def _draw(self, chance: random.Random) -> Iterator[Any]:
        """Begin anywhere in a sequential order, and shuffle any other."""
        sequential = isinstance(getattr(self.inner, "sampler", self.inner), SequentialSampler | DistributedSampler)
        batches, size = iter(self.inner), batch_count(self.inner) or WINDOW_BATCHES
        while window := list(itertools.islice(batches, size)):
            yield from _rotated(window, chance) if sequential else chance.sample(window, len(window))


def _rotated(items: Sequence[Batch], chance: random.Random) -> Iterator[Batch]:
    first = chance.randrange(len(items) or 1)
    return (items[(first + index) % len(items)] for index in range(len(items)))


def _rearranged(loader: Any, seed: int) -> Iterator[Any]:
    """Yield one pass over a loader that cannot be reseeded, in an order of this seed."""
    if isinstance(loader, Sequence):
        yield from _rotated(loader, random.Random(seed))
        return
    fields = vars(getattr(loader, "base_dataloader", loader))  # DataLoader forbids assignments; Accelerate wraps it
    name = "sampler" if fields.get("batch_sampler") is None else "batch_sampler"
    if not isinstance(wrapper := fields.get(name), Rearranged):  # the wrapper stays, because persistent workers keep it
        wrapper = fields[name] = Rearranged(wrapper)
    wrapper.order_seed = seed
    for batch in loader:
        wrapper.order_seed = None
        yield batch


def share(loader: Any, reader: DataReader) -> Callable[[], None] | None:
    """Let the next pass over the loader draw the rows that this learner shall read.

    Returns a function that gives the loader its own sampler back, which has no effect on a pass that has begun; None if
    the loader has no rows, or an order of its own.
    """
    for outer in _samplers(loader):
        own = inner = getattr(outer, "sampler", None)
        plain = getattr(type(outer), "__iter__", None) is BatchSampler.__iter__
        if plain and isinstance(own, ORDERS) and not getattr(own, "replacement", False):
            inner = outer.sampler = Sampler(
                loader.dataset, shuffle=getattr(own, "shuffle", type(own) is not SequentialSampler)
            )
        if isinstance(inner, Sampler):
            inner.reader, inner.split_again = reader, type(loader).__module__.startswith("accelerate.")
            return lambda: setattr(outer, "sampler", own)
    return None


def reorder(loader: Any, seed: int) -> bool:
    """Shift the seed of a loader's shuffling. Returns False if the loader does not shuffle by a sampler.

    Ranks of one learner that shuffled alike still do. Takes DataLoader, and the loaders that Accelerate makes of it.
    """
    return sum(_reseed(sampler, seed) for sampler in _samplers(loader)) > 0


def _samplers(loader: Any) -> list[Any]:
    """Return the loader's `sampler` and `batch_sampler`, and any samplers nested in them, without duplicates."""
    found: dict[int, Any] = {}

    def search(part: Any) -> None:
        for inner in (getattr(part, "batch_sampler", None), getattr(part, "sampler", None)):
            if inner is not None and id(inner) not in found:
                found[id(inner)] = inner
                search(inner)

    search(loader)
    return list(found.values())


def _reseed(sampler: Any, seed: int) -> bool:
    if isinstance(sampler, Sampler):
        return True  # this sampler gives each learner rows of its own
    found = False
    # Accelerate's sampler has an initial seed, and DistributedSampler a seed. They seed a generator before each epoch.
    for name in ("initial_seed", "seed"):
        if isinstance(getattr(sampler, name, None), int) and getattr(sampler, "shuffle", True):
            setattr(sampler, name, (getattr(sampler, name) + seed) % SEED_MAX)
            found = True
    if not found and getattr(sampler, "generator", True) is None:
        # Without a generator, the sampler takes its seed from torch's global one; so do we.
        drawn = torch.empty((), dtype=torch.int64, device="cpu").random_()
        sampler.generator = torch.Generator(device="cpu").manual_seed(int(drawn))
    for name, value in list(getattr(sampler, "__dict__", {}).items()):
        if (generator := _shifted(value, seed)) is not None:
            setattr(sampler, name, generator)
            found = found or getattr(sampler, "shuffle", True)
    return found


def _shifted(generator: Any, seed: int) -> Any:
    """Return a generator of the same kind with another seed; None if this is no generator."""
    if isinstance(generator, torch.Generator):
        return torch.Generator(device=generator.device).manual_seed((generator.initial_seed() + seed) % SEED_MAX)
    if isinstance(generator, np.random.Generator):
        return np.random.default_rng(int(generator.integers(SEED_MAX)) + seed)
    if isinstance(generator, np.random.RandomState):
        return np.random.RandomState((generator.randint(SEED_MAX) + seed) % SEED_MAX)
    return random.Random(generator.randrange(SEED_MAX) + seed) if isinstance(generator, random.Random) else None
