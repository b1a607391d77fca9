"""A run can be extended (R38) and rolled back (R40), and keeps recent and old checkpoints (R39)."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import QuorumLine, SettingsLine, SlotLine
from atoll.syncer.machine.events import SettingsRequested
from atoll.syncer.machine.lifecycle.checkpoints import KEPT, least_useful, wait_ns
from simulator import world as unchecked
from simulator.specs import LearnerSpec, S
from tests.simulation.world import World

TWO = [LearnerSpec(name=name, batches=100) for name in "ab"]
TOKENS = 2 * TWO[0].tokens
"""Tokens of the fleet per step. A step takes 0.1 s."""


def ask(world: unchecked.World, at_s: float, **changes: float) -> None:
    world.at(int(at_s * S), lambda: world.syncer.feed(SettingsRequested(f"r{at_s}", tuple(changes.items()))))


def last_quorum_s(world: unchecked.World) -> float:
    return world.records(QuorumLine)[-1].now_ns / S


@pytest.mark.parametrize(
    ("unit", "length", "mode"),
    [("steps", 96, "decoupled"), ("steps", 96, "streaming"), ("tokens", 96 * TOKENS, "decoupled")],
)
def test_extended_run__trains_on__also_after_a_restart_of_the_syncer(unit: str, length: int, mode: str) -> None:
    settings: dict[str, Any] = {"steps": 0, unit: length}
    world = World(seed=1, learners=TWO, fragments=4, mode=mode, **settings)
    ask(world, 8, **{unit: 2 * length})
    world.run_until(lambda: world.clock.now_ns > 8.3 * S, limit_s=9)
    assert all(0.35 < each.machine.progress < 0.45 for each in world.sessions), "schedules move back"
    world.at(12 * S, lambda: world.syncer.die(S // 10))
    world.run()
    assert last_quorum_s(world) == pytest.approx(20, abs=2)
    assert len(world.sessions) == 2
    assert all(len(line.merged) == 2 for line in world.records(SlotLine) if 10 * S < line.now_ns < 12 * S)


def test_extended_run__has_more_epochs() -> None:
    world = unchecked.World(seed=1, learners=TWO, fragments=4, steps=0, epochs=2.0)
    ask(world, 8, epochs=3)
    world.run()
    assert last_quorum_s(world) == pytest.approx(15, abs=1)
    assert {int(each.machine.epochs) for each in world.sessions} == {2}


def test_length__that_is_shorter_of_another_unit_or_too_late__is_refused() -> None:
    world = World(seed=1, learners=TWO, fragments=4, steps=48)
    ask(world, 1, steps=24)
    ask(world, 2, epochs=9)
    world.run_until(lambda: world.syncer.core.slots.progress.done == 1, limit_s=9)
    world.syncer.feed(SettingsRequested("late", (("steps", 96),)))
    world.run()
    shorter, unit, late = (line.refused for line in world.records(SettingsLine))
    assert ("atoll stop" in shorter, "in steps" in unit, "repeat this command" in late) == (True, True, True)
    assert len(world.records(QuorumLine)) == 8


@pytest.mark.parametrize("mode", ["decoupled", "streaming"])
def test_rollback__learners_that_kept_training_drop_their_work__and_go_back_too(mode: str) -> None:
    world = unchecked.World(seed=1, learners=TWO, fragments=4, steps=192, mode=mode)
    world.run_until(lambda: world.syncer.core.slots.reached == 24, limit_s=20)
    target = min(world.syncer.snapshot().committed.checkpoints, key=lambda each: each.slot)
    world.syncer.roll_back(target, ReasonCode.ROLLED_BACK, 2 * S)
    assert all(each.machine.epochs > 2 for each in world.sessions)
    world.run_until(lambda: world.syncer.core.slots.closed == 26, limit_s=20)
    for agent in world.agents.values():
        assert agent.learner is not None
        assert (agent.learner.machine.progress < target.progress + 0.15, agent.learner.machine.epochs < 2) == (
            True,
            True,
        )
    world.run()
    assert world.records(QuorumLine)[-1].slot == 24 + round(32 * (1 - target.progress))
    later = [each for line in world.records(SlotLine) if line.slot > 24 for each in line.merged]
    assert len(later) > 44
    assert {each.id.session.generation >> 32 for each in later} == {2}


@pytest.mark.parametrize("run_s", [60, 3600, 86_400, 7 * 86_400])
def test_checkpoints__are_recent_and_old__in_a_run_of_any_length(run_s: int) -> None:
    kept = list[int]()
    now_s = 0.0
    while (now_s := now_s + wait_ns(0, int(now_s * S)) / S) < run_s:
        kept.append(round(10 * now_s))
        if len(kept) > KEPT:
            del kept[least_useful(kept)]
        if now_s > 20:
            assert len(kept) == KEPT
            assert 0.05 < kept[0] / kept[-1] < 0.55, "one is old, and has learned something"
            assert kept[-2] > 0.6 * kept[-1], "two are recent"
