"""Which machines and processes host a model's shards."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.errors import ConfigError
from atoll.syncer.workers.placement import Placement, shard_count


@given(st.integers(10**9, 10**12), st.integers(1, 256), st.integers(1, 8), st.integers(1, 8))
def test_every_shard__has_one_worker__on_any_machines(values: int, cores: int, first: int, machines: int) -> None:
    shards = shard_count(values, machines=first)
    placements = [Placement(shards, cores, machines, machine) for machine in range(machines)]
    hosted = [shard for placement in placements for worker in placement.workers for shard in worker]
    assert sorted(hosted) == list(range(shards))
    for placement in placements:
        sizes = list(map(len, placement.workers))
        assert len(sizes) <= cores
        assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize(("values", "cores", "workers"), [(7e8, 128, 0), (8e9, 128, 32), (8e9, 24, 16), (8e9, 1, 1)])
def test_the_workers__follow_the_model_and_the_cores(values: int, cores: int, workers: int) -> None:
    assert len(Placement(shard_count(values, machines=1), cores).workers) == workers


def test_a_machine_without_a_shard__is_refused() -> None:
    with pytest.raises(ConfigError, match="syncer_machines=3 is more than the run's 2 shards"):
        Placement(2, cores=1, machines=3)
