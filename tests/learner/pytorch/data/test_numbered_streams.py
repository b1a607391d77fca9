"""The syncer leases a stream's batches by number only if batch N is the same at all sites."""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.errors import ConfigError
from atoll.learner.data.streams import NumberedBatches
from atoll.learner.pytorch.data.numbering import seeded_pass
from atoll.protocol.data_messages import NEW_DATA
from atoll.storage.tape.records import SourceLine
from tests.support.data_fleet import Fleet, Site
from tests.support.source_kinds import LOADERS, Place
from tests.support.syncer_bench import restarted


@pytest.fixture(autouse=True)
def _running_clock(clock) -> None:
    """Let each step take a second, because the size of a lease follows from the speed."""
    clock.monotonic_ns = count(0, 10**9).__next__


class Numbers(IterableDataset):
    def __init__(self, first: int = 0) -> None:
        self.first = first

    def __iter__(self) -> Iterator[int]:
        return count(self.first)


class RandomNumbers(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return (random.randrange(10**9) for _ in count())


def site_with(fleet: Fleet, first: int = 0) -> Site:
    return Site(fleet, lambda: DataLoader(Numbers(first), 4))


def test_other_batches__are_refused__after_the_first_site_and_the_syncer_are_gone__unless_meant(monkeypatch) -> None:
    fleet = Fleet()
    first = site_with(fleet)
    first.rows(30)
    first.kill()
    restarted(fleet.bench)
    with pytest.raises(ConfigError, match=f"begins with other batches.*do not restore.*{NEW_DATA}=1"):
        site_with(fleet, 500).step()
    monkeypatch.setenv(NEW_DATA, "1")
    assert site_with(fleet, 500).rows() == [500, 501, 502, 503]
    assert "is new to the run" in fleet.notices[-1]
    monkeypatch.delenv(NEW_DATA)
    assert site_with(fleet, 500).rows()[0] > 503


def test_a_script_that_switches_streams__keeps_a_position_in_each() -> None:
    loaders = [DataLoader(Numbers(first), 4) for first in (0, 10**6)]
    site = Site(Fleet(), lambda: loaders[0])
    rows = site.rows(30)
    site.read(lambda: loaders[1])
    assert site.rows(30) == list(range(10**6, 10**6 + 120))
    site.read(lambda: loaders[0])
    assert rows + site.rows(30) == list(range(240))


def test_a_stream_of_version_0_10__keeps_its_position__and_is_checked_from_then_on() -> None:
    fleet = Fleet()
    rows = site_with(fleet).rows(30)
    context = fleet.bench.core._ctx
    [source] = context.data.datasets()
    context.write(SourceLine(0, source._replace(fingerprint=(), layout=None)))
    assert site_with(fleet).rows()[0] > max(rows)
    with pytest.raises(ConfigError, match="begins with other batches"):
        site_with(fleet, 500).step()


@pytest.mark.parametrize("kinds", [("indexable stream", "counting stream"), ("counting stream", "indexable stream")])
def test_a_site_that_would_divide_the_stream_in_another_way__is_refused(kinds: tuple[str, str]) -> None:
    fleet = Fleet(2)
    first, second = (Site(fleet, lambda kind=kind: LOADERS[kind](Place())) for kind in kinds)
    first.step()
    with pytest.raises(ConfigError, match="give all sites the same loader and library"):
        second.step()


def test_ranks_with_the_same_batches__are_refused__and_do_not_bind_the_run() -> None:
    fleet = Fleet()
    site = Site(fleet, lambda: DataLoader(Numbers(), 4), ranks=2)
    with pytest.raises(ConfigError, match="rank 1 gets the same batches"):
        site.step()
    site.kill()
    assert site_with(fleet, 500).rows()[0] == 500


def test_ranks_that_the_script_seeds_differently__sample_different_batches() -> None:
    site = Site(Fleet(), lambda: DataLoader(RandomNumbers(), 4), ranks=2)
    batches = []
    for rank, loop in enumerate(site.loops):
        torch.manual_seed(rank)
        batches.append(next(loop).tolist())
    assert batches[0] != batches[1]


def test_a_pass__neither_uses_nor_changes_the_scripts_random_numbers() -> None:
    def read(seed: int) -> tuple[list[Any], float]:
        random.seed(seed)
        batches = seeded_pass(RandomNumbers())
        return [next(batches) for _ in range(3)], random.random()

    assert read(1)[0] == read(2)[0]
    assert read(1)[1] == random.Random(1).random()


@pytest.mark.parametrize("numbers", [range(40), [39, 12, 3, 27, 28, 9, 10, 19]])
def test_a_number__is_the_same_batch_in_any_order__also_if_passes_differ_in_length(numbers) -> None:
    lengths = [10, 8, 12, 10]
    numbered = NumberedBatches(lambda number: ((number, index) for index in range(lengths[number])))
    assert [numbered.batch_at(n) for n in numbers] == [(n // 10, n % 10 % lengths[n // 10]) for n in numbers]


def test_a_stream_between_the_epochs_over_rows__is_a_validation() -> None:
    site = Site(Fleet(epochs=2), lambda: DataLoader(range(1000), 4))
    site.rows(5)
    site.read(lambda: DataLoader(Numbers(), 4))
    assert site.rows() == [0, 1, 2, 3]
    assert site.leader.rows.loader == 0
