"""Sources without real files, for the sites of `data_fleet.py`. A sample is (source, file, index)."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np

from atoll.learner.data.file_stream import Inputs
from atoll.learner.data.sources import FileSource, IndexedSource, SampleChunk, Slice
from tests.support.data_fleet import Fleet, Site

STEP_S = 2.0


class Corpus(FileSource):
    """Files of about `size` samples. It counts those that are read, whether they are kept or not."""

    shuffles = True
    spread = 0.2

    def __init__(self, name: str, files: Sequence[int], size: int, weight: float = 1.0) -> None:
        self.labels = [f"{name}/{file}" for file in files]
        self.weight = weight
        self._size = size
        self.name = name
        self.read = 0

    def length(self, file: int) -> int:
        return round(self._size * random.Random(self.labels[file]).uniform(1 - self.spread, 1 + self.spread))

    @property
    def samples(self) -> int:
        return sum(map(self.length, range(len(self.labels))))

    def chunks(self, part: Slice) -> Iterator[SampleChunk]:
        end = 0
        size = self.length(part.file)
        for index in np.flatnonzero(part.holds(np.arange(size))).tolist():
            self.read += index + 1 - end
            end = index + 1
            yield SampleChunk(end, 1, (self.name, self.labels[part.file], index))
        self.read += size - end
        yield SampleChunk(size)

    def checksum(self, file: int) -> int:
        return self.length(file)


class IndexedCorpus(Corpus, IndexedSource):
    """A corpus with random access."""


class Mix:
    """One rank's loader. A batch is a list of (source, file, index)."""

    workers = 1
    prefetched = 0

    def __init__(self, sources: list[Corpus], rank: int, ranks: int, batch: int) -> None:
        self.sources = sources
        self.rank = rank
        self.ranks = ranks
        self._batch = batch

    def batches(self, inputs: Inputs, seed: int) -> Iterator[list[Any]]:
        rng = random.Random(seed)
        samples = [inputs.samples(index) for index in range(len(self.sources))]
        while True:
            yield list(map(next, rng.choices(samples, [source.weight for source in self.sources], k=self._batch)))


def site_of(fleet: Fleet, sources: list[Corpus], ranks: int = 1, batch: int = 8) -> Site:
    numbers = iter(range(ranks))
    return Site(fleet, lambda: Mix(sources, next(numbers), ranks, batch), ranks)


def train(sites: list[Site], steps: int, clock: SimpleNamespace) -> list[Any]:
    samples = []
    for _ in range(steps):
        clock.s += STEP_S
        samples += (sample for site in sites for batch in site.step() for sample in batch)
    return samples


def repeats(samples: list[Any]) -> float:
    return 1 - len(set(samples)) / len(samples)
