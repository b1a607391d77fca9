"""One loader for each kind of source. All have the same number of samples, and a batch is a list of them."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import count
from types import SimpleNamespace
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, IterableDataset

import atoll
from tests.support.corpus import Corpus, IndexedCorpus, Mix

SAMPLES = 7200
SHARDS = 240
SHARD_SAMPLES = SAMPLES // SHARDS
FILE_SAMPLES = 8
"""Samples in each file of `atoll.files`."""


class Place(NamedTuple):
    """The arguments with which one rank creates its loader."""

    rank: int = 0
    ranks: int = 1
    batch: int = 4
    restored: int = 0
    """Samples that the script tells its stream to skip."""
    start: int = 0
    """A number that is equal on the ranks of one session, and differs between all sessions."""


def shuffled(size: int, seed: Any) -> list[int]:
    return random.Random(seed).sample(range(size), size)


class Numbers(IterableDataset):
    def __init__(self, first: int = 0) -> None:
        self.first = first

    def __iter__(self) -> Iterator[int]:
        return count(self.first)


class Stream(IterableDataset):
    """Shuffles its shards by a fixed seed, and divides them among the ranks. A restored position lasts for one pass."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self.skipped = place.restored

    def shard_order(self) -> list[int]:
        return shuffled(SHARDS, 0)

    def __len__(self) -> int:
        return SAMPLES // self.place.ranks

    def __iter__(self) -> Iterator[int]:
        shards = self.shard_order()[self.place.rank :: self.place.ranks]
        samples = [shard * SHARD_SAMPLES + index for shard in shards for index in range(SHARD_SAMPLES)]
        skipped = self.skipped
        self.skipped = 0
        return map(self.sample, samples[skipped:])

    def sample(self, row: int) -> Any:
        return row


class PlainStream(Stream):
    """Ignores the ranks."""

    def __init__(self, place: Place) -> None:
        super().__init__(place._replace(rank=0, ranks=1))


class ResumingStream(Stream):
    """Begins every pass at its restored position."""

    def shard_order(self) -> list[int]:
        self.skipped = self.place.restored
        return super().shard_order()


class GloballySeededStream(Stream):
    def shard_order(self) -> list[int]:
        return random.sample(range(SHARDS), SHARDS)


class CountingStream(Stream):
    passes = 0

    def shard_order(self) -> list[int]:
        self.passes += 1
        return shuffled(SHARDS, self.passes)


class OneWayStream(Stream):
    """Counts its passes where a copy shares them, as in shared memory."""

    def __init__(self, place: Place) -> None:
        super().__init__(place)
        self.shared = SimpleNamespace(passes=0)

    def shard_order(self) -> list[int]:
        self.shared.passes += 1
        return shuffled(SHARDS, self.shared.passes)


class RowShufflingStream(Stream):
    """Shuffles all rows by its epoch."""

    epoch = 0

    def __iter__(self) -> Iterator[int]:
        return iter(shuffled(SAMPLES, self.epoch)[self.place.rank :: self.place.ranks])


class ReseededStream(RowShufflingStream):
    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch


class RandomStream(RowShufflingStream):
    """Has another order in each pass at each site. The first rank draws it for all."""

    sites = 0

    def __init__(self, place: Place) -> None:
        super().__init__(place)
        if place.rank == 0:
            RandomStream.sites += 1
        self.orders = count(1000 * self.sites)

    def __iter__(self) -> Iterator[int]:
        self.epoch = next(self.orders)
        return super().__iter__()


class IndexableStream(CountingStream):
    def __getitem__(self, row: int) -> int:
        return self.sample(range(SAMPLES)[row])


class FileStream(IterableDataset):
    def __iter__(self) -> Iterator[tuple[int, int]]:
        for shard in atoll.files(range(SAMPLES // FILE_SAMPLES)):
            yield from ((shard, index) for index in range(FILE_SAMPLES))


class Buckets:
    """A custom batch sampler."""

    def __init__(self, batch: int) -> None:
        self.batch = batch

    def __len__(self) -> int:
        return SAMPLES // self.batch

    def __iter__(self) -> Iterator[list[int]]:
        rows = shuffled(SAMPLES, random.random() + self.batch)
        return (rows[start : start + self.batch] for start in range(0, SAMPLES, self.batch))


def stream_loader(kind: Callable[[Place], Any]) -> Callable[[Place], Any]:
    return lambda place: DataLoader(kind(place), place.batch, collate_fn=list)


def file_loader(kind: type[Corpus]) -> Callable[[Place], Any]:
    corpus = kind("web", range(SHARDS), SHARD_SAMPLES)
    corpus.spread = 0.0
    return lambda place: Mix([corpus], place.rank, place.ranks, place.batch)


LOADERS: dict[str, Callable[[Place], Any]] = {
    "rows": lambda place: DataLoader(range(SAMPLES), place.batch, shuffle=True, collate_fn=list),
    "custom sampler": lambda place: DataLoader(range(SAMPLES), batch_sampler=Buckets(place.batch), collate_fn=list),
    "sequential files": file_loader(Corpus),
    "indexed files": file_loader(IndexedCorpus),
    "atoll.files": stream_loader(lambda _: FileStream()),
    "indexable stream": stream_loader(IndexableStream),
    "plain stream": stream_loader(PlainStream),
    "dividing stream": stream_loader(Stream),
    "resuming stream": stream_loader(ResumingStream),
    "globally seeded stream": stream_loader(GloballySeededStream),
    "counting stream": stream_loader(CountingStream),
    "one-way stream": stream_loader(OneWayStream),
    "random stream": stream_loader(RandomStream),
    "reseeded stream": stream_loader(ReseededStream),
}
DIVISIONS = {"indexable stream": "rows", "random stream": "seed", "reseeded stream": "seed"}
"""The argument `by` of those kinds that need one."""
