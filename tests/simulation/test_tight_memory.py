"""Uploads wait for the syncer's memory in a large run, also at its end and when learners leave (R27)."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from atoll.storage.tape.records import SessionEndLine
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.world import World

NAMES = "abcdef"
FRAGMENTS = 6


@pytest.fixture(autouse=True)
def one_merge_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("atoll.syncer.machine.slots.merging.UNCOMMITTED_VALUES_MIN", 0)


def tight_world(memory: int = 3 * FRAGMENTS, **settings: Any) -> World:
    """Half of a round fits into the memory, which is the default for six learners."""
    learners = [LearnerSpec(name=name, step_ns=S, latency_ns=20 * MS, up_bytes_per_s=200_000) for name in NAMES]
    return World(seed=1, learners=learners, fragments=FRAGMENTS, memory=memory, bits=16, **settings)


def lost_tokens(world: World) -> int:
    world.run()
    return sum(sum(end.lost) for end in world.records(SessionEndLine))


@pytest.mark.parametrize("commit_s", [1, 20])
def test_the_final_round__waits_for_held_uploads(commit_s: int) -> None:
    assert lost_tokens(tight_world(steps=24, commit_ns=commit_s * S)) == 0


def lost_by_leaving(leaving: int, **settings: Any) -> int:
    world = tight_world(steps=72, merge_ns=200 * MS, **settings)
    for name in NAMES[:leaving]:
        world.at(34 * S, lambda name=name: world.agents[name].learner.terminate())
    if leaving == len(NAMES):
        world.at(100 * S, partial(world.join, LearnerSpec(name="next")))
    return lost_tokens(world)


KNOWN_MISS = pytest.mark.xfail(strict=True, reason="while one learner trains, slots free the memory only at its pace")


@pytest.mark.parametrize("leaving", [1, 3, pytest.param(5, marks=KNOWN_MISS), 6])
def test_learners_that_leave_together__lose_no_more_than_with_unlimited_memory(leaving: int) -> None:
    assert lost_by_leaving(leaving) == lost_by_leaving(leaving, memory=0)
