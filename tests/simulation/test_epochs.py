"""An epoch is one pass of the whole fleet over the data (R37)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.storage.tape.records import NoticeLine, ReportLine
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.helpers import training_s
from tests.simulation.world import World

A = LearnerSpec(name="a", batches=200)
"""Needs 20 s per pass."""


def world_of(*learners: LearnerSpec, **settings: Any) -> World:
    return World(seed=1, learners=learners, **{"expected": 1, "fragments": 4, "steps": 0, "epochs": 3.0, **settings})


def passes(world: World, name: str) -> float:
    return sum({line.session: line.passes for line in world.records(ReportLine) if line.session.name == name}.values())


@pytest.mark.parametrize(
    ("others", "seconds"),
    [([], 60), ([{}], 30), ([{"step_ns": 200 * MS}], 40), ([{"batches": 100}], 20), ([{"joins_at_ns": 40 * S}], 50)],
)
def test_shared_data__more_machines_finish_sooner(others: list[dict[str, Any]], seconds: int) -> None:
    world = world_of(A, *(replace(A, name="b", **each) for each in others))
    assert training_s(world) == pytest.approx(seconds, abs=1.5)
    assert passes(world, "a") + passes(world, "b") == pytest.approx(3, abs=0.15)


@pytest.mark.parametrize("other", [{"batches": 2}, {"step_ns": 50 * MS}, {"joins_at_ns": 40 * S}])
def test_private_data__an_epoch_waits_for_every_site_that_is_online(other: dict[str, Any]) -> None:
    site = replace(A, private=True)
    assert training_s(world_of(site, replace(site, name="b", **other))) == pytest.approx(60, abs=2.5)


def test_private_data__a_site_that_is_offline_holds_nobody_back() -> None:
    site = replace(A, private=True)
    world = world_of(site, replace(site, name="b"))
    world.at(10 * S, lambda: world.crash("b", back_after_ns=30 * S))
    assert training_s(world) == pytest.approx(60, abs=3)


def test_passes__count_once__across_restarts_of_learner_and_syncer() -> None:
    world = world_of(A, replace(A, name="b"))
    world.at(5 * S, lambda: world.syncer.die(8 * S))
    world.at(20 * S, lambda: world.crash("b", back_after_ns=2 * S))
    assert training_s(world) == pytest.approx(31, abs=1.5)
    assert passes(world, "a") + passes(world, "b") == pytest.approx(3, abs=0.15)


def skipped(world: World) -> list[str]:
    training_s(world)
    return [line.text for line in world.records(NoticeLine) if "of the data was skipped" in line.text]


def test_rows_that_nobody_has_read__are_reported_at_the_end() -> None:
    """An offline learner reads rows without a lease, and these count toward the epoch."""
    sound, cut = (world_of(replace(A, batches=0), epochs=1.0, dataset_rows=2000) for _ in range(2))
    cut.at(2 * S, lambda: cut.syncer.die(15 * S))
    assert [len(skipped(each)) for each in (sound, cut)] == [0, 1]
