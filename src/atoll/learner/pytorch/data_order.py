"""Goes over a loader's data: shared with the other learners, or in an order of this learner's own."""

from __future__ import annotations

import itertools
import numbers
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, TypeVar, cast

import torch
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler
from torch.utils.data.distributed import DistributedSampler

from atoll.errors import ConfigError
from atoll.learner.data.sampler import DataReader, Sampler
from atoll.protocol.messages import DATA_WEIGHT_MAX, DATA_WEIGHT_MIN

SEED_MAX = 2**31
Batch = TypeVar("Batch")
ORDERS = (RandomSampler, SequentialSampler, DistributedSampler)
"""Samplers that draw each row once."""


class DataChoice(NamedTuple):
    """The arguments `shared` and `data_weight` of `atoll.join`. A weight of 0 means that none was given."""

    shared: bool = True
    weight: float = 0.0


def data_choice_of(shared: object, weight: object) -> DataChoice:
    """Check the arguments `shared` and `data_weight`. Raises ConfigError."""
    if not isinstance(shared, bool):
        raise ConfigError(f"shared={shared!r:.60} must be True or False")
    if weight is None:
        return DataChoice(shared)
    is_number = isinstance(weight, numbers.Real) and not isinstance(weight, bool)
    if not is_number or not DATA_WEIGHT_MIN <= cast(float, weight) <= DATA_WEIGHT_MAX:
        raise ConfigError(
            f"data_weight={weight!r:.60} must be a number between {DATA_WEIGHT_MIN:g} and {DATA_WEIGHT_MAX:g}, such "
            "as len(dataset)"
        )
    if shared:
        raise ConfigError(f"data_weight={weight} is for private data; also pass shared=False, or omit it")
    return DataChoice(shared, float(cast(float, weight)))


class DataOrder:
    """The part of a learner that concerns its data. Equal on all its ranks."""

    name: str
    generation: int
    data_choice = DataChoice()
    _data: Any = None
    _own_loader = False
    """Whether `batches` was called with shared=False."""
    _sharing = False
    """Whether a loop over shared data is in progress."""
    _run_over = False
    """Whether `step` has returned False."""

    @property
    def data_seed(self) -> int:
        """Seed for shuffling: different for each learner and after a restart, equal on all ranks of a learner."""
        return zlib.crc32(f"{self.name} {self.generation}".encode()) % SEED_MAX

    def _reads_private_data(self) -> bool:
        """Return whether the script declared private data. A second loader beside a shared one does not count."""
        return not self.data_choice.shared or (self._own_loader and not self._data.rows.dataset_rows)

    def batches(self, loader: Iterable[Batch], *, shared: bool = True) -> Iterator[Batch]:
        """Yield batches of the loader until the run is over, then none.

        The learners of a run share the rows of a `DataLoader`: each row is read once per epoch, by one of them. All
        must have the same data set. Streams, loaders with a custom sampler, and a second loader at the same time are
        not shared: each learner reads all of their data, in its own order if they shuffle.

        Args:
            loader: A `DataLoader`, or anything else that yields batches.
            shared: Set this to False if each learner has its own data. Before the first step, this has the same
                effect as `shared=False` in `atoll.join`.
        """
        if self._run_over:  # a loop over epochs goes around this one
            return
        self._own_loader |= not shared
        shared = shared and self.data_choice.shared
        restore = share(loader, self._data) if shared and not self._sharing else None
        if restore is not None:
            self._sharing = True
            try:
                while restore is not None and not self._run_over:
                    for batch in loader:
                        restore()  # other loops over this loader still end
                        yield batch
                    restore = share(loader, self._data)  # one over persistent workers has ended this pass
            finally:
                if restore is not None:
                    restore()
                self._sharing = False
            return
        reorder(loader, self.data_seed)
        parts = (loader, getattr(loader, "dataset", None), *_samplers(loader))
        for epoch in itertools.count():
            for part in parts:
                if hasattr(part, "set_epoch"):
                    part.set_epoch(epoch)
            count = 0
            for batch in loader:
                count += 1
                yield batch
            if not count:
                raise _no_batches(loader)


def _no_batches(loader: Any) -> ConfigError:
    if iter(loader) is loader:
        return ConfigError(
            f"the loader is a {type(loader).__name__}, which can be read only once, and it has ended; pass a "
            "DataLoader or a list, or a generator that never ends"
        )
    return ConfigError("the loader has no batches; check its dataset, batch_size and drop_last")


def share(loader: Any, reader: DataReader) -> Callable[[], None] | None:
    """Let the next pass over the loader draw the rows that this learner shall read.

    Returns a function that gives the loader its own sampler back, which has no effect on a pass that has begun; None if
    the loader has no rows, or an order of its own.
    """
    for outer in _samplers(loader):
        own = inner = getattr(outer, "sampler", None)
        if type(outer) is BatchSampler and isinstance(own, ORDERS) and not getattr(own, "replacement", False):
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
    """Find all samplers, each once. They may wrap each other, and either kind may make the batches."""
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
        return True  # gives each learner rows of its own
    if isinstance(getattr(sampler, "initial_seed", None), int):  # Accelerate: seeds its generator before each epoch
        sampler.initial_seed = (sampler.initial_seed + seed) % SEED_MAX
    elif isinstance(getattr(sampler, "seed", None), int) and getattr(sampler, "shuffle", True):  # DistributedSampler
        sampler.seed = (sampler.seed + seed) % SEED_MAX
    elif hasattr(sampler, "generator"):
        # Without a generator, the sampler takes its seed from torch's global one; so do we.
        drawn = torch.empty((), dtype=torch.int64, device="cpu").random_()
        first = int(drawn) if sampler.generator is None else sampler.generator.initial_seed()
        sampler.generator = torch.Generator(device="cpu").manual_seed((first + seed) % SEED_MAX)
    else:
        return False
    return True
