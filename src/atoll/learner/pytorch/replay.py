"""Runs a script's own sampler with a given seed, so that all learners get the same batches and can divide them.

An epoch's batches are spread evenly over the positions of that epoch, and a learner reads those in its leases. So
learners whose samplers differ, for example in their batch size, still work: they just draw independently.
"""

from __future__ import annotations

import contextlib
import itertools
import operator
import random
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch

from atoll.learner.data.leases import Leases
from atoll.learner.data.sampler import FIRST_ROWS, leased_positions
from atoll.learner.data.streams import batch_count, no_batches

LENGTH_MAX = 2**24
"""A sampler that claims more batches than this counts as endless."""
ENDLESS_ROWS = 2**21
"""So does one without a length, once it has drawn this many rows, and twice as many as the data set has."""
Group = list[Any]
"""Consecutive batches that one learner must read."""


class Replay:
    """The epochs of a sampler.

    Args:
        seed: Text from which the seed of each epoch is made. If it is empty, the sampler keeps its own seeds.
        accumulation: Batches per optimizer step.
    """

    def __init__(self, seed: str, accumulation: int = 1) -> None:
        self._seed, self._accumulation, self._drawn_epochs = seed, accumulation, 0
        self._sampler: Any = None
        self._epochs: dict[int, list[Group]] = {}
        self._unfinished: Iterator[Any] | None = None
        self.length = 0
        """Batches of the loader in the newest epoch. Some samplers only estimate their `len`."""

    def install(self, loader: Any, draw: Callable[[], Iterator[Any]]) -> Callable[[], None]:
        """Let new passes over the loader take their batches from `draw`. Returns a function that undoes this."""
        name = "sampler" if getattr(loader, "batch_sampler", None) is None else "batch_sampler"
        if (sampler := getattr(loader, name)) is not self._sampler:  # a new one may have other rows or batch sizes
            self._epochs, self._unfinished = {}, None
        self._loader, self._sampler, self._kind = loader, sampler, (kind := type(sampler))
        self._rows = batch_count(getattr(loader, "dataset", None))
        try:  # wrappers of the loader and its persistent workers refer to this very object
            _set_class(sampler, type(kind.__name__, (kind,), {"__iter__": lambda _: draw(), "__slots__": ()}))
        except TypeError:  # the class of a list or a generator cannot change
            methods = {"__iter__": lambda _: iter(sampler), "__len__": lambda _: len(sampler)}
            vars(getattr(loader, "base_dataloader", loader))[name] = type("Batches", (), methods)()
            return self.install(loader, draw)
        return lambda: _set_class(sampler, kind)

    def leased(self, reader: Leases) -> Iterator[Any]:
        """Yield the batches in a learner's leases, without end."""
        if not self._drawn_epochs:
            reader.rows.order = zlib.crc32(repr([each[0] for each in self._groups(0)[:16]]).encode())
        for index, position in leased_positions(reader, self._rows, FIRST_ROWS):
            epoch, row = divmod(position, self._rows)
            width = self._rows / len(groups := self._groups(epoch))
            # A group belongs to a single position, so no lease can cut it in two.
            for group in groups[round(row / width) : round((row + 1) / width)]:
                for number, batch in enumerate(group, 1):
                    reader.drawn = max(reader.drawn, index + 1 - round(width * (1 - number / len(group))))
                    yield batch

    def whole(self, epochs: Iterator[int], chance: random.Random) -> Iterator[Any]:
        """Yield the next epoch. It begins anywhere, so that restarts do not repeat the start of a fixed order."""
        for group in rotated(self._build(next(epochs)), chance):
            yield from group

    def _groups(self, epoch: int) -> list[Group]:
        """Return an epoch. Earlier ones are drawn too, because a sampler may shuffle in place."""
        if epoch not in self._epochs:
            for each in range(min(self._drawn_epochs, epoch), epoch + 1):
                self._epochs = {**dict(list(self._epochs.items())[-1:]), each: self._build(each)}
            self._drawn_epochs = max(self._drawn_epochs, epoch + 1)
        return self._epochs[epoch]

    def _build(self, epoch: int) -> list[Group]:
        with self._seeded(epoch), contextlib.ExitStack() as stack:
            stack.callback(_set_class, self._sampler, type(self._sampler))
            _set_class(self._sampler, self._kind)
            batches = self._draw()
            # A wrapper of the loader may make one batch of several items of the sampler.
            self.length = len(batches) // max(1, round(batch_count(self._sampler) / (batch_count(self._loader) or 1)))
        batches += random.Random(epoch).choices(batches, k=-len(batches) % self._accumulation)  # the last step is whole
        return _grouped(batches, self._accumulation)

    def _draw(self) -> list[Any]:
        """Return a whole pass. A sampler that has not ended at twice its length is endless, and continues later."""
        length, batches, rows = batch_count(self._sampler), [], 0
        source, self._unfinished = self._unfinished or iter(self._sampler), None
        for batch in source:
            batches.append(batch[:] if isinstance(batch, list) else batch)  # the sampler may reuse its list
            rows += batch_count(batch) or 1
            if len(batches) > 2 * length if 0 < length <= LENGTH_MAX else rows > max(2 * self._rows, ENDLESS_ROWS):
                half = len(batches) // 2 or 1
                batches, self._unfinished = batches[:half], itertools.chain(batches[half:], source)
                break
        if not batches:
            raise no_batches(self._loader)
        return batches

    @contextlib.contextmanager
    def _seeded(self, epoch: int) -> Iterator[None]:
        """Set the epoch and the random state of the sampler, and of all samplers in it."""
        chance = random.Random(f"{self._seed} {epoch}")
        with global_seed(chance.getrandbits(30)) if self._seed else contextlib.nullcontext():
            for part in samplers_of(self._loader):
                if hasattr(part, "set_epoch"):
                    part.set_epoch(epoch)
                for name, value in list(getattr(part, "__dict__", {}).items()) if self._seed else ():
                    if isinstance(value, torch.Generator):
                        value.manual_seed(chance.getrandbits(30))
                    elif isinstance(value, random.Random | np.random.RandomState):
                        value.seed(chance.getrandbits(30))
                    elif isinstance(value, np.random.Generator):
                        object.__setattr__(part, name, np.random.default_rng(chance.getrandbits(30)))
                    elif (
                        name == "initial_seed"
                    ):  # Accelerate's; a `seed` stays, because it may choose the held-out rows
                        object.__setattr__(part, name, chance.getrandbits(30))
            yield


def _set_class(part: Any, kind: type) -> None:
    object.__setattr__(part, "__class__", kind)  # this works for a frozen dataclass too


def _grouped(batches: list[Any], accumulation: int) -> list[Group]:
    """Group the batches of each step, and those that repeat the previous one, as GRPO's do."""
    steps = range(accumulation, len(batches), accumulation)
    is_equal = operator.eq if isinstance(batches[0], list | int) else np.array_equal
    starts = [index for index in steps if not is_equal(batches[index - 1], batches[index])]
    return [batches[start:stop] for start, stop in itertools.pairwise([0, *starts, len(batches)])]


def rotated(items: Any, chance: random.Random) -> Iterator[Any]:
    """Yield all items of a sequence, from a random one on."""
    first = chance.randrange(len(items) or 1)
    return (items[(first + index) % len(items)] for index in range(len(items)))


def samplers_of(part: Any) -> list[Any]:
    """Return the samplers of a loader, from the outermost inward."""
    found = (getattr(part, name, None) for name in ("batch_sampler", "sampler"))
    return next(([inner, *samplers_of(inner)] for inner in found if inner is not None and inner is not part), [])


@contextlib.contextmanager
def global_seed(seed: int) -> Iterator[None]:
    """Seed Python, NumPy and PyTorch's CPU generator for the duration of a block."""
    with torch.random.fork_rng(devices=[]), contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        for set_seed in (random.seed, np.random.seed, torch.default_generator.manual_seed):
            set_seed(seed)
        yield
