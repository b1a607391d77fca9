"""Pace, budget and kind of data when machines differ (R3, R32, R33, R34)."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest

from atoll.common.endings import Ending
from atoll.monitor.analysis.status import status
from atoll.storage.tape.records import FleetLine, QuorumLine, SessionEndLine, SlotLine
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.helpers import training_s
from tests.simulation.world import World
from tests.support.views import fold
from tests.support.world_tapes import equal, tape_of

STRONG = LearnerSpec(name="strong")
OTHER_UNIT = LearnerSpec(name="other", tokens=500_000, step_ns=99 * MS)
BUDGET = 600_000
ADDED: dict[str, dict[str, Any]] = {
    "slow": {"step_ns": 500 * MS},
    "a little slower": {"step_ns": 107 * MS},
    "irregular": {"step_ns": 110 * MS, "jitter": 0.3, "tail": 0.05},
    "eight times the batch": {"tokens": 8000, "step_ns": 700 * MS},
    "tiny, quick steps": {"tokens": 50, "step_ns": 20 * MS},
    "thin link": {"up_bytes_per_s": 80_000, "latency_ns": 80 * MS},
}


def world_of(*learners: LearnerSpec, **settings: Any) -> World:
    length = {"steps": 0 if "tokens" in settings else 480}
    return World(
        seed=1, learners=learners, **{"expected": 1, "fragments": 4, "fragment_values": 100_000, **length, **settings}
    )


def merged_tokens(world: World) -> float:
    return sum(each.c_tokens for line in world.records(SlotLine) for each in line.merged) / world.config.fragments


@pytest.mark.parametrize("joins_at_s", [0, 10])
@pytest.mark.parametrize("added", ADDED)
@pytest.mark.slow
def test_added_machines__neither_lengthen_nor_shorten_a_run(added: str, joins_at_s: int) -> None:
    others = [LearnerSpec(name=name, joins_at_ns=joins_at_s * S, **ADDED[added]) for name in "xy"]
    world = world_of(STRONG, *others, fragments=8, fragment_values=50_000)
    assert training_s(world) == pytest.approx(48, rel=0.05)
    assert all(line.now_ns < 3 * S for line in world.records(FleetLine)), "the batch is measured once"


def test_a_much_stronger_machine_with_slow_steps__does_not_lengthen_a_run_that_has_begun() -> None:
    large = LearnerSpec(name="large", tokens=40_000, step_ns=700 * MS, joins_at_ns=2 * S)
    assert training_s(world_of(STRONG, large)) == pytest.approx(48, rel=0.05)


def test_tiny_steps__do_not_spend_the_run__while_the_strong_site_and_the_syncer_restart() -> None:
    world = world_of(STRONG, LearnerSpec(name="tiny", **ADDED["tiny, quick steps"]))
    world.at(10 * S, lambda: world.crash("strong", back_after_ns=10 * S))
    world.at(12 * S, lambda: world.syncer.die(300 * MS))
    assert 48 < training_s(world) < 58


@pytest.mark.parametrize("straggler", [{"up_bytes_per_s": 3000}, {"step_ns": 400 * S}])
def test_the_final_round__does_not_wait_long_for_a_straggler(straggler: dict[str, Any]) -> None:
    world = world_of(replace(STRONG, step_ns=S), LearnerSpec(name="x", **{"step_ns": S, **straggler}))
    world.run()
    assert world.records(SlotLine)[-1].now_ns / S < 1.05 * 480


def test_equal_learners__wait_for_half_of_them() -> None:
    world = world_of(*equal(4, jitter=0.2))
    world.run()
    assert {line.needed for line in world.records(QuorumLine)[20:]} == {2}
    assert fold(tape_of(world)).participation.overall.mean > 0.99


@pytest.mark.parametrize("mode", ["decoupled", "streaming"])
@pytest.mark.parametrize("count", [1, 3])
def test_budget__more_machines_finish_sooner(count: int, mode: str) -> None:
    world = world_of(*equal(count), tokens=BUDGET, mode=mode)
    assert training_s(world) == pytest.approx(60 / count, rel=0.06)
    assert BUDGET <= merged_tokens(world) < 1.06 * BUDGET
    assert {learner.machine.progress for learner in world.sessions} == {1.0}
    assert status(fold(tape_of(world))).position == "100% of 600k tokens"


def test_budget__lost_tokens_are_trained_again__across_restarts_of_the_syncer() -> None:
    world = world_of(*equal(2), tokens=BUDGET)
    for second in range(3, 28, 3):
        world.at(second * S, lambda: world.crash("l1", back_after_ns=S))
    for second in (8, 20):
        world.at(second * S, lambda: world.syncer.die(300 * MS))
    world.run()
    assert BUDGET <= merged_tokens(world) < 1.04 * BUDGET
    assert sum(learner.machine.ledger.tokens for learner in world.sessions) > 1.1 * BUDGET


def test_budget__is_not_spent_by_uploads_that_never_arrive() -> None:
    world = world_of(STRONG, LearnerSpec(name="thin", up_bytes_per_s=3000), tokens=BUDGET)
    world.run()
    assert merged_tokens(world) > BUDGET - 2.1 * 24 * 1000


def test_budget__ends_even_if_no_upload_arrives_in_time() -> None:
    world = world_of(replace(STRONG, up_bytes_per_s=25_000), tokens=BUDGET)
    assert training_s(world) < 32 + 63, "version 0 takes 32 s to upload"
    assert merged_tokens(world) >= BUDGET


def test_budget__is_not_spent_by_the_work_of_an_offline_learner() -> None:
    world = world_of(*equal(2), tokens=BUDGET)
    world.at(5 * S, lambda: world.agents["l1"].cut_control())
    world.run()
    assert merged_tokens(world) >= BUDGET


def test_budget__ends_in_time__if_only_a_learner_with_late_uploads_is_online() -> None:
    world = world_of(STRONG, LearnerSpec(name="thin", up_bytes_per_s=3000), tokens=BUDGET)
    world.at(20 * S, lambda: world.agents["strong"].cut_control())
    world.run()
    assert BUDGET <= merged_tokens(world) < 1.04 * BUDGET


def test_budget__an_offline_learner_counts_the_tokens_of_the_whole_fleet() -> None:
    world = world_of(*equal(4), tokens=4 * BUDGET)
    world.at(6 * S, lambda: world.syncer.die(60 * S))
    world.run_until(lambda: world.clock.now_ns > 30 * S, limit_s=60)
    trained = sum(each.machine.ledger.tokens for each in world.sessions)
    assert world.sessions[0].machine.progress == pytest.approx(trained / (4 * BUDGET), abs=0.02)


@pytest.mark.parametrize("joins_at_s", [0, 3])
def test_a_weak_first_site__does_not_shorten_the_run(joins_at_s: int) -> None:
    """Alone, its quick steps would end the run after 10 s."""
    weak = LearnerSpec(name="weak", **ADDED["tiny, quick steps"])
    world = world_of(weak, replace(STRONG, joins_at_ns=joins_at_s * S), expected=2, start_wait_ns=2 * S)
    world.run()
    assert world.agents["strong"].learner.machine.ledger.steps > 0.8 * 480


def test_an_explicit_quorum__counts_steps_of_any_batch() -> None:
    world = World(seed=1, learners=[STRONG, LearnerSpec(name="small", tokens=250)], quorum=2)
    assert training_s(world) == pytest.approx(24, rel=0.05)


@pytest.mark.parametrize("first_leaves", [False, True])
def test_a_batch_that_does_not_fit_the_strongest_learner__is_reported(first_leaves: bool) -> None:
    first = LearnerSpec(name="first", **ADDED["eight times the batch" if first_leaves else "tiny, quick steps"])
    world = world_of(first, replace(STRONG, joins_at_ns=20 * S), steps=2400)
    if first_leaves:
        world.at(21 * S, lambda: world.crash("first"))
    world.run_until(lambda: world.clock.now_ns > 25 * S, limit_s=60)
    assert any("--new-recipe --tokens" in text for text in status(fold(tape_of(world))).warnings)


def test_budget__a_syncer_that_dies_in_the_last_slot__ends_with_that_slot() -> None:
    world = world_of(*equal(2), tokens=100_000)
    world.run_until(lambda: world.syncer.core.slots.progress.done == 1, limit_s=60)
    last = world.syncer.core.slots.last
    world.syncer.die(300 * MS)
    world.run()
    view = fold(tape_of(world))
    assert (view.timeline.last, view.lifecycle.was_stopped, view.timeline.progress) == (last, False, 1)


@pytest.mark.parametrize("joins_at_s", [0, 3])
def test_a_very_large_batch__counts_as_reported__with_a_warning(joins_at_s: int) -> None:
    world = world_of(replace(OTHER_UNIT, joins_at_ns=joins_at_s * S), STRONG, tokens=100 * BUDGET)
    assert training_s(world) == pytest.approx(12 + joins_at_s, rel=0.1)
    assert any("check that all learners pass the same unit" in text for text in status(fold(tape_of(world))).warnings)


KINDS: list[dict[str, Any]] = [{}, {"private": True}, {"private": True, "data_weight": 3.0}]


@pytest.mark.parametrize(("first", "second"), list(permutations(KINDS, 2)))
def test_another_kind_of_data__is_refused__and_the_run_goes_on(first: dict[str, Any], second: dict[str, Any]) -> None:
    world = world_of(replace(STRONG, **first), LearnerSpec(name="x", joins_at_ns=4 * S, **second), steps=96)
    world.at(2 * S, lambda: world.syncer.die(300 * MS))
    world.run_until(lambda: not any(x.alive for x in world.sessions) and world.syncer.over, limit_s=60)
    first, second = (learner.machine.ended for learner in world.sessions)
    assert first.has_final_model
    assert second.ending is Ending.REFUSED
    assert {each.id.session.name for line in world.records(SlotLine) for each in line.merged} == {"strong"}
    assert any(text.startswith("x was refused") for text in status(fold(tape_of(world))).warnings)


def test_final_round__waits_for_a_learner_behind_a_queue_of_two_seconds() -> None:
    far = LearnerSpec(name="far", step_ns=500 * MS, latency_ns=S, up_bytes_per_s=150_000)
    world = world_of(replace(STRONG, step_ns=500 * MS), far, steps=120)
    world.run()
    assert [sum(end.lost) for end in world.records(SessionEndLine)] == [0, 0]
