"""Goes over a loader's data: shared with the other learners, or in an order of this learner's own."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, TypeVar

import torch
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler
from torch.utils.data.distributed import DistributedSampler

from atoll.errors import ConfigError
from atoll.learner.api import SEED_MAX
from atoll.learner.data.sampler import DataReader, Sampler

Batch = TypeVar("Batch")
ORDERS = (RandomSampler, SequentialSampler, DistributedSampler)
"""Samplers that draw each row once."""


class DataOrder:
    """Implements `Learner.batches`. reader: the learner's `Leases`, which are also a `DataReader`."""

    def __init__(self, reader: Any, *, seed: Callable[[], int], running: Callable[[], bool]) -> None:
        self._reader, self._seed, self._running = reader, seed, running
        self._sharing = False
        """Whether a loop over shared data is in progress."""

    def batches(self, loader: Iterable[Batch], *, shared: bool = True) -> Iterator[Batch]:
        if not self._running():  # a loop over epochs goes around this one
            return
        self._reader.has_private_loader |= not shared
        restore = share(loader, self._reader) if shared and self._reader.choice.shared and not self._sharing else None
        endless = self._in_own_order(loader) if restore is None else self._shared(loader, restore)
        with contextlib.closing(endless):
            while self._running():
                yield next(endless)

    def _shared(self, loader: Iterable[Batch], restore: Callable[[], None]) -> Generator[Batch, None, None]:
        self._sharing = True
        try:
            while True:
                for batch in loader:
                    restore()  # other loops over this loader still end
                    yield batch
                share(loader, self._reader)  # one over persistent workers has ended this pass
        finally:
            restore()
            self._sharing = False

    def _in_own_order(self, loader: Iterable[Batch]) -> Generator[Batch, None, None]:
        reorder(loader, self._seed())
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
