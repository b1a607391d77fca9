"""The host memory that `join` states for each machine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.learner.ranks.blocks import Share, payload_sizes
from atoll.learner.ranks.machine_memory import bytes_by_machine
from atoll.learner.ranks.regions import Block, Region
from atoll.learner.ranks.routes import routes_of
from atoll.protocol.config import INTERVAL, RunConfig, downloads_max_of
from atoll.tensors.layout import BUFFER, TensorSpec, make_layout

WIDTH = 4096
SPECS = [TensorSpec(f"layer{number}", (WIDTH, WIDTH), "float32") for number in range(48)]
LAYOUT = make_layout(SPECS, INTERVAL)
SETTINGS = RunConfig(run_id="r", fragments=INTERVAL, interval=INTERVAL)


def blocks_of(rank: int, shards: int) -> tuple[Block, ...]:
    rows = WIDTH // shards
    return tuple(Block(spec.name, spec.name, Region((rank % shards * rows, 0), (rows, WIDTH))) for spec in SPECS)


def bytes_per_parameter(shards: int, machine_ranks: int, machine_count: int = 1) -> list[float]:
    ranks = range(machine_ranks * machine_count)
    blocks = [blocks_of(rank, shards) for rank in ranks]
    machines = [str(rank // machine_ranks) for rank in ranks]
    totals = bytes_by_machine(LAYOUT, SETTINGS, routes_of(blocks, machines), blocks, machines)
    return [total / LAYOUT.size for total in totals.values()]


@pytest.mark.parametrize("machines", [1, 3])
@pytest.mark.parametrize("shards", [1, 2, 4, 8], ids=["DDP", "HSDP over 2", "HSDP over 4", "HSDP over 8"])
def test_eight_ranks__need_at_most_ten_bytes_per_parameter_on_any_machine(shards: int, machines: int) -> None:
    first, *others = bytes_per_parameter(shards, 8, machines)
    assert 7 < first <= 10
    assert all(4 < other < first - 2 for other in others), "only the first machine has the agent's memory"


def test_each_further_replica__adds_only_a_small_part_of_a_fragment() -> None:
    [seven] = bytes_per_parameter(1, 7)
    [eight] = bytes_per_parameter(1, 8)
    assert eight - seven == pytest.approx(4 / INTERVAL / 16)


def test_replicas__share_with_the_lowest_on_their_own_machine() -> None:
    routes = routes_of([blocks_of(rank, 2) for rank in range(8)], list("aaaabbbb"))
    assert [route.primary for route in routes] == [None, None, 0, 1, None, None, 4, 5]
    assert [route.secondaries for route in routes] == [[2], [3], [], [], [6], [7], [], []]
    assert [route.source for route in routes] == [None] * 4 + [1, 2, None, None]


@pytest.mark.parametrize("payload", ["bf16", "fp32"])
def test_sizes__are_those_of_the_ranks_own_layout(payload: str) -> None:
    layout = make_layout([*SPECS[:2], TensorSpec("mean", (7,), "float32", kind=BUFFER)], 5)
    blocks = (*blocks_of(1, 4)[:2], Block("mean", "mean", Region.whole((7,))))
    own = Share(layout, blocks).own
    sizes = payload_sizes(layout, blocks, payload)
    assert tuple(map(tuple, sizes)) == (own.payload_sizes(payload), own.payload_sizes("fp32"))


@pytest.mark.parametrize("fragments", [8, 12, 24])
def test_eight_replicas__need_at_most_ten_bytes_per_parameter__also_with_few_fragments(fragments: int) -> None:
    layout = make_layout(SPECS, fragments)
    settings = replace(SETTINGS, fragments=fragments, downloads_max=downloads_max_of(layout, INTERVAL))
    blocks = [blocks_of(rank, shards=1) for rank in range(8)]
    machines = ["one"] * 8
    totals = bytes_by_machine(layout, settings, routes_of(blocks, machines), blocks, machines)
    assert totals["one"] / layout.size <= 10


@pytest.mark.parametrize(("fragments", "interval", "inboxes"), [(24, 24, 4), (6, 6, 4), (12, 24, 2), (4, 24, 2)])
def test_large_inboxes__are_fewer_if_updates_come_less_often(fragments: int, interval: int, inboxes: int) -> None:
    assert downloads_max_of(make_layout(SPECS, fragments), interval) == inboxes
