"""What a stop or a kill repeats and skips, and the new order of an adopted run. In virtual time."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from atoll.learner.data.sources import IndexedSource, Raw, in_turns
from atoll.protocol.config import RunConfig
from atoll.storage.directory.run_directory import read_settings
from tests.support.corpus import Corpus, repeats, site_of, train
from tests.support.data_fleet import Fleet, Site

BUFFER = 200
BATCH = 8
MOMENTS = range(1, 200, 17)
"""Steps after which a session ends."""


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


class Cost(NamedTuple):
    repeated: int
    skipped: int


def buffered_corpus(files: int, size: int, name: str = "web") -> Corpus:
    corpus = ShuffledCorpus(name, range(files), size)
    corpus.capacity = BUFFER
    return corpus


def cost_of_end(end: Callable[[Site], None], steps: int, sources: list[Corpus], epochs: int, clock) -> Cost:
    """End a session after some steps, and let one without buffers finish its files."""
    fleet = Fleet(epochs=epochs)
    site = site_of(fleet, sources, batch=BATCH)
    before = set(train([site], steps, clock))
    end(site)
    for source in sources:
        source.capacity = 1
    size = sum(source.length(0) for source in sources)
    after = set(train([site_of(fleet, sources, batch=100)], 20 + size // 25, clock))
    opened = {label for _, label, _ in before}
    lengths = {label: source.length(file) for source in sources for file, label in enumerate(source.labels)}
    trained = [label for _, label, _ in before | after if label in opened]
    return Cost(repeated=len(before & after), skipped=sum(lengths[label] for label in opened) - len(trained))


@pytest.mark.parametrize("end", [Site.stop, Site.kill])
def test_an_end_in_a_run_by_steps__costs_at_most_a_buffer__and_repeats_only_early_in_a_lease(end, clock) -> None:
    unreported = BATCH if end is Site.kill else 0
    for steps in MOMENTS:
        cost = cost_of_end(end, steps, [buffered_corpus(100, 2000)], 0, clock)
        assert sum(cost) <= BUFFER + unreported, (steps, cost)
        if steps * BATCH > BUFFER + unreported:
            assert cost.repeated <= unreported, (steps, cost)


@pytest.mark.parametrize("end", [Site.stop, Site.kill])
def test_an_end_in_a_run_by_steps__costs_at_most_half_of_a_lease_that_fits_into_the_buffer(end, clock) -> None:
    for steps in range(1, 12):
        corpus = buffered_corpus(400, 100)
        corpus.spread = 0
        cost = cost_of_end(end, steps, [corpus], 0, clock)
        assert sum(cost) <= min(steps * BATCH, 100 / 2 + BATCH), (steps, cost)


@pytest.mark.parametrize("end", [Site.stop, Site.kill])
@pytest.mark.parametrize("sources", [1, 2])
def test_an_end_in_a_run_by_epochs__skips_less_than_half_of_each_buffer(end, sources, clock) -> None:
    for steps in MOMENTS:
        corpora = [buffered_corpus(100, 2000, f"web{number}") for number in range(sources)]
        cost = cost_of_end(end, steps, corpora, 1, clock)
        assert cost.skipped < sources * BUFFER / 2, (steps, cost)
        assert sum(cost) <= sources * (BUFFER + BATCH), (steps, cost)


@pytest.mark.parametrize("end", [Site.stop, Site.kill])
def test_an_end_in_a_run_by_epochs__skips_nothing_of_a_lease_that_fits_into_the_buffer(end, clock) -> None:
    for steps in MOMENTS:
        cost = cost_of_end(end, steps, [buffered_corpus(160, 30)], 1, clock)
        assert cost.skipped == 0, (steps, cost)
        assert cost.repeated <= BUFFER, (steps, cost)


def test_a_stop_in_a_run_by_epochs__costs_nothing_without_buffers(clock) -> None:
    for steps in MOMENTS:
        assert cost_of_end(Site.stop, steps, [Corpus("web", range(160), 300)], 1, clock) == (0, 0)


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


def test_an_adopted_run__shuffles_within_a_range__equally_at_all_sites(clock) -> None:
    fleet = Fleet(2)
    fleet.setup = {"is_adopted": True}
    rows = train([site_of(fleet, [Rows()]) for _ in range(2)], 200, clock)
    assert repeats(rows) == 0
    assert np.mean(rows[:160]) == pytest.approx(2000, rel=0.2)


def test_a_run_that_version_0_10_adopted__keeps_the_order_within_a_range(clock) -> None:
    stored = read_settings(Path(__file__).parents[2] / "stored_runs/0.10/paused/run")
    known = RunConfig(run_id="new", fragments=1, interval=1, adopt=1).to_dict()
    assert not RunConfig.from_dict(known).keeps_range_order
    config = RunConfig.from_dict({name: value for name, value in stored.items() if name in known} | {"adopt": 1})
    assert RunConfig.from_dict(config.to_dict()).keeps_range_order
    fleet = Fleet()
    fleet.setup = {"is_adopted": True, "keeps_range_order": True}
    rows = train([site_of(fleet, [Rows()])], 20, clock)
    assert rows == sorted(rows)


def test_any_other_run__keeps_the_order_within_a_range(clock) -> None:
    rows = train([site_of(Fleet(), [Rows()])], 20, clock)
    assert rows == sorted(rows)
