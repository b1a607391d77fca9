"""Runs a script's own sampler with a given seed, so that all learners get the same batches and can divide them.

An epoch's batches are spread evenly over the positions of that epoch, and a learner reads those in its leases. So
learners whose samplers differ, for example in their batch size, still work: they just draw independently.

The epoch of a large data set is drawn in *chunks*, of which only two are in memory. A sampler has no random access, so
a learner that joins late must still run it up to the current chunk.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import operator
import random
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch

from atoll.learner.data.leases import Leases
from atoll.learner.data.sampler import FIRST_ROWS, leased_positions
from atoll.learner.data.streams import batch_count, no_batches

CHUNK_ROWS = 2**17
"""Rows of the data set per chunk."""
WHOLE_ROWS_MAX = 2**22
"""Up to this size, a custom batch sampler is drawn whole, because its `len` may be missing or only an estimate."""
DRAWN_ROWS_MAX = 2**22
"""Limit on a chunk of a sampler that draws far more rows than the data set has."""
Group = list[Any]
"""Consecutive batches that one learner must read."""


class Replay:
    """The epochs of a sampler.

    Args:
        seed: Text from which the seed of each epoch is made. If it is empty, the sampler keeps its own seeds.
        accumulation: Batches per optimizer step.
    """

    def __init__(self, seed: str, accumulation: int = 1) -> None:
        self._seed = seed
        self._accumulation = accumulation
        self._next_chunk = 0
        self._sampler: Any = None
        self._chunks: dict[int, list[Group]] = {}
        self._source: Iterator[Any] | None = None
        """The pass over the sampler that is in progress."""
        self._ahead: list[Any] = []
        """Batches that were drawn from it, and belong to later chunks."""
        self.length = 0
        """Batches of the loader in the newest epoch. Some samplers only estimate their `len`."""

    def install(self, loader: Any, draw: Callable[[], Iterator[Any]]) -> Callable[[], None]:
        """Let new passes over the loader take their batches from `draw`. Returns a function that undoes this."""
        name = "sampler" if getattr(loader, "batch_sampler", None) is None else "batch_sampler"
        self._rows = batch_count(getattr(loader, "dataset", None))
        is_regular = name == "sampler" or any(
            type(each) is torch.utils.data.BatchSampler for each in samplers_of(loader)
        )
        self._parts = math.ceil(self._rows / CHUNK_ROWS) if self._rows > WHOLE_ROWS_MAX * (not is_regular) else 1
        if (sampler := getattr(loader, name)) is not self._sampler:  # a new one may have other rows or batch sizes
            self._chunks = {}
            self._rewind(self._next_chunk)
        self._loader = loader
        self._sampler = sampler
        self._kind = type(sampler)
        try:  # wrappers of the loader and its persistent workers refer to this very object
            return replace_iter(sampler, draw)
        except TypeError:  # the class of a list or a generator cannot change
            methods = {"__iter__": lambda _: iter(sampler), "__len__": lambda _: len(sampler)}
            vars(getattr(loader, "base_dataloader", loader))[name] = type("Batches", (), methods)()
            return self.install(loader, draw)

    def leased(self, reader: Leases) -> Iterator[Any]:
        """Yield the batches in a learner's leases, without end."""
        if not reader.rows.order:
            reader.rows.order = zlib.crc32(repr([each[0] for each in self._groups(0)[:16]]).encode())
        for index, position in leased_positions(reader, self._rows, FIRST_ROWS):
            chunk = position * self._parts // self._rows
            first, stop = (-(-each * self._rows // self._parts) for each in (chunk, chunk + 1))
            row = position - first
            width = (stop - first) / len(groups := self._groups(chunk))
            # A group belongs to a single position, so no lease can cut it in two.
            for group in groups[round(row / width) : round((row + 1) / width)]:
                for number, batch in enumerate(group, 1):
                    reader.drawn = max(reader.drawn, index + 1 - round(width * (1 - number / len(group))))
                    yield batch

    def whole(self, epochs: Iterator[int], chance: random.Random) -> Iterator[Any]:
        """Yield the next epoch. It begins anywhere, so that restarts do not repeat the start of a fixed order."""
        first = self._next_chunk = next(epochs) * self._parts
        if self._parts > 1:  # the last epoch has ended in the middle of a pass
            self._rewind(first)
        chunks = range(first, first + self._parts)
        for chunk in rotated(chunks, chance) if self._seed else chunks:  # only a seeded pass can be drawn again
            yield from itertools.chain.from_iterable(rotated(self._groups(chunk), chance))

    def _groups(self, chunk: int) -> list[Group]:
        """Return a chunk. Earlier epochs are drawn too, because a sampler may shuffle in place."""
        if chunk not in self._chunks:
            if chunk < self._next_chunk:
                self._rewind(chunk)
            for each in range(self._next_chunk, chunk + 1):
                if batches := self._build(each, keep=each >= chunk - 1):
                    # The last step must be whole.
                    batches += random.Random(each).choices(batches, k=-len(batches) % self._accumulation)
                    self._chunks = dict(list(self._chunks.items())[-1:]) | {each: _grouped(batches, self._accumulation)}
            self._next_chunk = chunk + 1
        return self._chunks[chunk]

    def _rewind(self, chunk: int) -> None:
        """Go back to the start of this chunk's epoch."""
        self._next_chunk = chunk - chunk % self._parts
        self._source = None
        self._ahead = []

    def _build(self, chunk: int, *, keep: bool) -> list[Any]:
        """Return the batches of the next chunk, or skip them."""
        with self._seeded(chunk), contextlib.ExitStack() as stack:
            stack.callback(_set_class, self._sampler, type(self._sampler))
            _set_class(self._sampler, self._kind)
            if self._source is None:
                self._source = iter(self._sampler)
                self._look_ahead(1)
            if not self._ahead:
                raise no_batches(self._loader)
            claimed = batch_count(self._sampler)
            size, total = self._size(chunk % self._parts, claimed)
            # A wrapper of the loader may make one batch of several items of the sampler.
            self.length = total // max(1, round(claimed / (batch_count(self._loader) or 1)))
            if keep:
                self._look_ahead(size)
            batches = self._ahead[:size]
            self._ahead = self._ahead[size:]
            deque(itertools.islice(self._source, size - len(batches)), maxlen=0)
            self._source = self._source if self._look_ahead(1) else None
        return batches if keep else []

    def _size(self, part: int, claimed: int) -> tuple[int, int]:
        """Return the number of batches in this part of an epoch, and in all of it. claimed: the sampler's `len`, or 0.

        That may be an estimate, so the last part takes the rest of the pass. A sampler that does not end soon after is
        endless, and continues in the next epoch.
        """
        step = self._accumulation
        batch_rows = batch_count(self._ahead[0]) or 1
        total = claimed or math.ceil((self._rows or CHUNK_ROWS) / batch_rows)
        start, stop = (each * total // self._parts // step for each in (part, part + 1))
        size = step * max(1, min(stop - start, DRAWN_ROWS_MAX // batch_rows // step))
        unsized = max(8 * size, CHUNK_ROWS // batch_rows)  # later batches may be far smaller than the first
        if part == self._parts - 1 and not self._look_ahead(2 * (size if claimed else unsized) + step):
            return len(self._ahead), total if part else len(self._ahead)
        return size, total

    def _look_ahead(self, count: int) -> bool:
        """Draw until this many batches are waiting. Returns False if the pass ends first."""
        missing = itertools.islice(self._source or (), max(0, count - len(self._ahead)))
        self._ahead += (batch[:] if isinstance(batch, list) else batch for batch in missing)  # it may reuse its list
        return len(self._ahead) >= count

    @contextlib.contextmanager
    def _seeded(self, chunk: int) -> Iterator[None]:
        """Seed the global generators. Before an epoch or a pass, also seed the sampler and all samplers in it."""
        chance = random.Random(f"{self._seed} {chunk}")
        (epoch, is_within) = divmod(chunk, self._parts)
        with global_seed(chance.getrandbits(30)) if self._seed else contextlib.nullcontext():
            for part in () if is_within and self._ahead else samplers_of(self._loader):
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


def replace_iter(part: Any, draw: Callable[[], Iterator[Any]]) -> Callable[[], None]:
    """Let loops over this object call `draw`. Returns a function that undoes this."""
    kind = type(part)
    _set_class(part, type(kind.__name__, (kind,), {"__iter__": lambda _: draw(), "__slots__": ()}))
    return lambda: _set_class(part, kind)


def _set_class(part: Any, kind: type) -> None:
    vars(object)["__class__"].__set__(part, kind)  # frozen dataclasses and Accelerate's loaders refuse an assignment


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
