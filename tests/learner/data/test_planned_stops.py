"""A planned stop repeats nothing, and an adopted run gets a new order. In virtual time."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from atoll.learner.data.leases import Leases
from atoll.learner.data.sources import IndexedSource, Raw, in_turns
from atoll.protocol.config import RunConfig
from atoll.storage.directory.run_directory import read_settings
from tests.support.corpus import Corpus, repeats, site_of, train
from tests.support.data_fleet import Fleet


class ShuffledCorpus(Corpus):
    """A corpus whose stages have a shuffle buffer of `capacity` samples."""

    capacity = 8

    def process(self, raws: list[Raw], seed: int) -> Iterator[Any]:
        rng = random.Random(seed)
        buffer = []
        for sample in in_turns(raws, self.width):
            buffer.append(sample)
            if len(buffer) == self.capacity:
                yield buffer.pop(rng.randrange(self.capacity))
        rng.shuffle(buffer)
        yield from buffer


def skipped_samples(samples: list[Any]) -> int:
    """Return how many samples are missing before the last one of each file."""
    ends: dict[str, int] = {}
    for _, file, index in samples:
        ends[file] = max(ends.get(file, 0), index + 1)
    return sum(ends.values()) - len(set(samples))


def train_with_stops(corpus: Corpus, ranks: int, steps: int, clock) -> list[Any]:
    """Return the samples of five sessions. Their last steps are too short for a regular report of the offsets."""
    fleet = Fleet()
    samples = []
    for _ in range(5):
        site = site_of(fleet, [corpus], ranks, batch=7)
        samples += train([site], steps, clock)
        samples += (sample for _ in range(3) for batch in site.step() for sample in batch)
        site.stop()
    return samples


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("size", [50, 5000])
def test_stops__repeat_nothing__and_without_buffers_lose_nothing(ranks: int, size: int, clock) -> None:
    samples = train_with_stops(Corpus("web", range(200), size), ranks, 20, clock)
    assert repeats(samples) == 0
    assert skipped_samples(samples) == 0


@pytest.mark.parametrize("ranks", [1, 3])
def test_stops__skip_only_the_shuffle_buffers(ranks: int, clock) -> None:
    samples = train_with_stops(ShuffledCorpus("web", range(200), 5000), ranks, 20, clock)
    assert repeats(samples) == 0
    assert skipped_samples(samples) <= 5 * ranks * ShuffledCorpus.capacity


def test_sessions_that_hardly_use_their_buffers__lose_no_lease(clock) -> None:
    corpus = ShuffledCorpus("web", range(4), 400)
    corpus.capacity = 1000
    samples = train_with_stops(corpus, 1, 1, clock)
    assert len({file for _, file, _ in samples}) == 1


def test_a_loader_that_is_closed__keeps_the_position_of_all_ranks(clock) -> None:
    fleet = Fleet()
    corpus = Corpus("web", range(40), 5000)
    site = site_of(fleet, [corpus], ranks=3)
    samples = train([site], 20, clock)
    samples += (sample for _ in range(3) for batch in site.step() for sample in batch)
    site.close()
    site.stop()
    samples += train([site_of(fleet, [corpus], ranks=3)], 20, clock)
    assert repeats(samples) == 0
    assert skipped_samples(samples) == 0


class Rows(IndexedSource):
    """One range of a data set, as the ranges of torchtitan and Megatron."""

    name = "rows"
    labels = ("0 of 4000 rows",)

    def length(self, file: int) -> int:
        return 4000

    def read(self, file: int, indices: np.ndarray) -> list[int]:
        return indices.tolist()


def test_an_adopted_run__shuffles_within_a_range__equally_at_all_sites(clock, monkeypatch) -> None:
    monkeypatch.setattr(Leases, "is_adopted", True)
    fleet = Fleet(2)
    rows = train([site_of(fleet, [Rows()]) for _ in range(2)], 200, clock)
    assert repeats(rows) == 0
    assert np.mean(rows[:160]) == pytest.approx(2000, rel=0.2)


def test_a_run_that_version_0_10_adopted__keeps_the_order_within_a_range(clock, monkeypatch) -> None:
    stored = read_settings(Path(__file__).parents[2] / "stored_runs/0.10/paused/run")
    known = RunConfig(run_id="new", fragments=1, interval=1, adopt=1).to_dict()
    assert not RunConfig.from_dict(known).keeps_range_order
    config = RunConfig.from_dict({name: value for name, value in stored.items() if name in known} | {"adopt": 1})
    assert RunConfig.from_dict(config.to_dict()).keeps_range_order
    monkeypatch.setattr(Leases, "is_adopted", True)
    monkeypatch.setattr(Leases, "keeps_range_order", True)
    rows = train([site_of(Fleet(), [Rows()])], 20, clock)
    assert rows == sorted(rows)


def test_any_other_run__keeps_the_order_within_a_range(clock) -> None:
    rows = train([site_of(Fleet(), [Rows()])], 20, clock)
    assert rows == sorted(rows)
