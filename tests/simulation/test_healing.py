"""Once faults end, merging resumes without an operator (R51). Every random plan checks this too."""

from __future__ import annotations

from dataclasses import replace

import pytest

from simulator.specs import S
from tests.simulation.faults import FaultWorld
from tests.simulation.helpers import equal
from tests.simulation.plan import Fault, Plan

SETTINGS = {"steps": 600, "fragments": 2, "interval": 8, "liveness_timeout_ns": 10 * S}


def world_with(*faults: Fault) -> FaultWorld:
    learners = tuple(equal(1, step_ns=S))
    return FaultWorld(Plan(seed=1, settings=SETTINGS, learners=learners, faults=faults, heal_at_ns=150 * S))


def test_after_a_long_stall_of_all_uploads__merging_resumes() -> None:
    world_with(Fault(kind="stall bulk", at_ns=20 * S, for_ns=120 * S, learner="l0")).run_plan()


def test_after_all_machines_are_lost_for_good__a_new_learner_is_merged() -> None:
    world = world_with(
        Fault(kind="crash", at_ns=22 * S, learner="l0"), Fault(kind="machine lost", at_ns=22 * S, for_ns=S)
    )
    world.run_plan()
    assert any("returns to the checkpoint" in text for text in world.syncer.notices)


def test_slow_first_checkpoint__breaks_no_law() -> None:
    learners = tuple(equal(1, step_ns=S))
    plan = Plan(seed=1, settings=SETTINGS, learners=learners, merge_ns=20 * S, heal_at_ns=S)
    FaultWorld(plan).run_plan()


def test_slots_that_close_without_merging__break_the_law(monkeypatch: pytest.MonkeyPatch) -> None:
    world = world_with()
    monkeypatch.setattr(world, "merge_is_finite", lambda: world.clock.now_ns < 20 * S)
    with pytest.raises(AssertionError, match="R51"):
        world.run_plan()


def test_small_learner_that_outlives_the_large_one__merges_once_per_round_of_the_runs_batch() -> None:
    small, large = equal(2, step_ns=S // 4)
    learners = (small, replace(large, tokens=250 * small.tokens))
    faults = (Fault(kind="crash", at_ns=3 * S, learner=large.name),)
    settings = {"steps": 24, "fragments": 2, "interval": 8, "liveness_timeout_ns": S, "learners": 2}
    plan = Plan(seed=1, settings=settings, learners=learners, faults=faults, heal_at_ns=4 * S, limit_ns=600 * S)
    world = FaultWorld(plan)
    world.run_plan()
    assert any("its steps count for little" in text for text in world.syncer.notices)
