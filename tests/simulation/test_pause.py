"""`atoll pause` holds all learners, whatever fails meanwhile (R50)."""

from __future__ import annotations

import pytest

from atoll.learner.machine.offline import OfflineProgress
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import RefusalKind
from atoll.storage.tape.records import SessionEndLine
from simulator.specs import LearnerSpec, S
from tests.simulation.faults import FaultWorld
from tests.simulation.plan import Fault, Plan

PAUSE = Fault(kind="operator pauses", at_ns=8 * S, for_ns=200 * S)
MISSES_THE_NOTICE = Fault(kind="machine lost", at_ns=8 * S - 1, for_ns=S)


def paused_world(*faults: Fault, standbys: int = 0, **settings: object) -> FaultWorld:
    """Return a run near the end of its pause, after checking that nobody has trained in it."""
    settings = {"steps": 240, "fragments": 4, "interval": 8, "learners": 3} | settings
    learners = tuple(LearnerSpec(name=name) for name in "abc")
    plan = Plan(
        seed=1, settings=settings, learners=learners, faults=(PAUSE, *faults), standbys=standbys, limit_ns=900 * S
    )
    world = FaultWorld(plan)
    world.run_until(lambda: world.clock.now_ns >= 9 * S, limit_s=10)
    steps = [learner.machine.ledger.steps for learner in world.sessions]
    world.run_until(lambda: world.clock.now_ns >= 200 * S, limit_s=200)
    assert [learner.machine.ledger.steps for learner in world.sessions] == steps
    return world


@pytest.mark.parametrize("standbys", [0, 2])
@pytest.mark.parametrize("mode", ["decoupled", "streaming"])
def test_pause__costs_no_session_and_no_work(mode: str, standbys: int) -> None:
    world = paused_world(standbys=standbys, mode=mode)
    world.run_plan()
    assert [sum(end.lost) for end in world.records(SessionEndLine)] == [0, 0, 0]


def test_learners_that_miss_the_notice__wait_once_they_reach_any_syncer() -> None:
    paused_world(MISSES_THE_NOTICE, standbys=2).run_plan()


def test_slow_checkpoint__holds_the_learners_from_its_start() -> None:
    paused_world(Fault(kind="disk slow", at_ns=7 * S, for_ns=60 * S, factor=100)).run_plan()


def test_learner_that_restarts_during_a_pause__joins_after_it() -> None:
    world = paused_world()
    world.crash("a", back_after_ns=S)
    world.run_plan()
    assert len(world.sessions) == 4


def test_sigterm__ends_a_waiting_learner() -> None:
    world = paused_world(Fault(kind="terminate", learner="a", at_ns=50 * S))
    assert [learner.session.name for learner in world.sessions if learner.machine.over] == ["a"]
    world.run_plan()


def test_learners__wait_until_the_next_syncer_has_loaded_the_model() -> None:
    world = paused_world(Fault(kind="disk slow", at_ns=190 * S, for_ns=40 * S, factor=300))
    steps = [learner.machine.ledger.steps for learner in world.sessions]
    world.run_until(lambda: world.syncer.alive and len(world.syncer.core.fragments.lost) < 4, limit_s=100)
    assert [learner.machine.ledger.steps for learner in world.sessions] == steps
    world.run_plan()


def test_waiting_learner__gives_up_only_if_it_is_refused() -> None:
    week_ns = 7 * 86_400 * S
    offline = OfflineProgress(RunConfig(run_id="r", fragments=1, interval=8))
    offline.pause()
    offline.disconnect(0)
    assert offline.reason_to_give_up(week_ns) is None
    offline.record_refusal(RefusalKind.TOKEN, week_ns)
    assert offline.reason_to_give_up(week_ns + S) is None
    assert offline.reason_to_give_up(2 * week_ns) is not None
