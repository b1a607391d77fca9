"""The batch, the learning rate and the interval follow the fleet in short runs."""

from __future__ import annotations

from dataclasses import replace
from itertools import groupby
from typing import Any

import pytest

from atoll.protocol.config import Length, RunConfig
from atoll.protocol.recipe import Recipe, adapt_to_recipe
from atoll.storage.tape.records import TrafficLine
from atoll.tensors.layout import TensorSpec
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.helpers import notices
from tests.simulation.world import World

EPOCH = Length(epochs=1)


@pytest.mark.parametrize(
    ("length", "accumulation", "values", "settings", "expected"),
    [
        (EPOCH, 8, 10**7, {}, (4, 2, 6)),
        (EPOCH, 6, 10**9, {}, (3, 2, 12)),
        (EPOCH, 7, 8 * 10**9, {}, (1, 2, 24)),
        (EPOCH, 8, 10**7, {"learners": 1}, (1, 2, 6)),
        (EPOCH, 8, 10**7, {"keep_recipe": 1}, (1, 1, 24)),
        (EPOCH, 8, 10**7, {"mode": "streaming"}, (1, 1, 24)),
        (Length(epochs=5), 8, 10**7, {}, (2, 2, 12)),
        (Length(epochs=100), 32, 8 * 10**9, {"learners": 16}, (1, 2, 24)),
        (Length(steps=200), 8, 10**7, {}, (1, 1, 6)),
        (Length(steps=2000), 8, 10**7, {}, (1, 1, 24)),
        (Length(tokens=200), 8, 10**7, {}, (1, 1, 24)),
    ],
)
def test_new_run(length: Length, accumulation: int, values: int, settings: dict, expected: tuple) -> None:
    config = RunConfig(run_id="r", steps=1, fragments=1, interval=24, **{"learners": 4} | settings)
    tensors = [TensorSpec("w", (values,), "float32")]
    config = adapt_to_recipe(
        config, length, Recipe(accumulation, True, steps_per_epoch=400), tensors, keeps_interval=False
    )
    assert (config.batch_divisor, config.lr_factor_max, config.interval) == expected


def world_of(batches: int, *others: dict[str, Any], private: bool = False, **settings: Any) -> World:
    first = LearnerSpec(name="a", batches=batches, private=private)
    learners = [first, *(replace(first, name=f"b{index}", **each) for index, each in enumerate(others))]
    settings = {"interval": 6, "fragments": 2, "stretch_max": 64, "lr_factor_max": 2.0, "expected": 1} | settings
    return World(seed=1, learners=learners, steps=0, epochs=1.0, **settings)


def changes(world: World) -> list[tuple[float, int]]:
    world.run()
    return [(1.0, 6), *((line.lr_factor, 6 * line.stretch) for line in world.records(TrafficLine))]


@pytest.mark.parametrize(
    ("batches", "others", "settings", "expected"),
    [
        (100, [], {}, (1, 6)),
        (360, [{}], {}, (2, 6)),
        (680, [{}], {}, (1.4, 6)),
        (680, [{"step_ns": 200 * MS}] * 2, {}, (1.5, 6)),
        (180, [{}], {}, (2, 6)),
        (360, [{}], {"merge_ns": 300 * MS}, (2, 12)),
        (200, [{}], {"batch_divisor": 2}, (1, 6)),
        (100, [{}], {"private": True}, (1, 6)),
        (200, [{}], {"lr_factor_max": 1.0}, (1, 6)),
    ],
)
def test_rate_and_interval(batches: int, others: list, settings: dict, expected: tuple) -> None:
    assert changes(world_of(batches, *others, **settings))[-1] == pytest.approx(expected, abs=0.11)


@pytest.mark.parametrize(
    ("batches", "other"),
    [(1700, {"batches": 425, "rows": 16, "tokens": 4000, "step_ns": 380 * MS}), (900, {"joins_at_ns": 80 * S})],
    ids=["a larger batch", "a late joiner"],
)
def test_long_run__keeps_its_rate(batches: int, other: dict) -> None:
    assert {factor for factor, _ in changes(world_of(batches, other))} == {1}


def test_four_learners__get_one_line_of_explanation() -> None:
    changes(world := world_of(400, {}, {}, {}))
    [line] = notices(world).splitlines()
    assert "multiplies the learning rate by 2 and merges every 6 steps" in line
    assert int(line.split("about ")[1].split()[0]) == pytest.approx(100, abs=5)


def test_rate__follows_learners_that_come_and_go__and_survives_the_syncer() -> None:
    world = world_of(360, {"joins_at_ns": 3 * S})
    world.at(7 * S, lambda: world.syncer.die(S))
    world.at(12 * S, lambda: world.crash("b0"))
    assert [factor for (factor, _), _ in groupby(changes(world))] == [1, 2, 1]


@pytest.mark.parametrize("others", [[{}] * 7, [{"latency_ns": 400 * MS}] * 3])
def test_too_many_learners_or_slow_links__get_advice_on_the_length(others: list) -> None:
    changes(world := world_of(400, *others))
    assert notices(world).count("epochs to close the gap") == 1
