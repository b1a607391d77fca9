"""`atoll pause` holds all learners, whatever fails meanwhile (R50)."""

from __future__ import annotations

import pytest

from atoll.learner.machine.offline import SyncerContact
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import RefusalKind
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import NoticeLine, SessionEndLine
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World
from tests.simulation.faults import FaultWorld
from tests.simulation.plan import Fault, Plan
from tests.support.world_tapes import equal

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


@pytest.mark.parametrize("unit", ["steps", "tokens"])
@pytest.mark.parametrize(("seed", "up_bytes_per_s", "copy_ms"), [(0, 1e9, 0), (5, 250_000, 0), (14, 1e9, 150)])
def test_pause__merges_and_saves_all_work__so_sigterm_loses_none(
    seed: int, up_bytes_per_s: float, copy_ms: int, unit: str
) -> None:
    learners = equal(3, up_bytes_per_s=up_bytes_per_s, copy_ns=copy_ms * MS)
    length = {"steps": 0, unit: 480 if unit == "steps" else 3 * 480_000}
    world = World(seed=seed, learners=learners, fragments=4, fragment_values=150_000, **length)
    world.run_until(lambda: any(each.machine.ledger.steps >= 50 + seed for each in world.sessions), limit_s=100)
    world.syncer.pause()
    world.run_until(lambda: not world.syncer.alive, limit_s=60)
    trained = sum(learner.machine.ledger.tokens for learner in world.sessions)
    assert world.syncer.snapshot().committed.ancestors()[-1].tokens == trained


def test_pause__waits_for_the_upload_of_a_site_that_leaves_meanwhile() -> None:
    learners = [LearnerSpec(name="near"), LearnerSpec(name="far", up_bytes_per_s=200_000)]
    world = World(seed=1, learners=learners, fragments=4, fragment_values=150_000, steps=4800)
    world.run_until(lambda: any(each.machine.ledger.steps >= 60 for each in world.sessions), limit_s=100)
    world.syncer.pause()
    next(each for each in world.sessions if each.session.name == "far").terminate()
    world.run_until(lambda: not world.syncer.alive, limit_s=60)
    trained = sum(learner.machine.ledger.tokens for learner in world.sessions)
    assert world.syncer.snapshot().committed.ancestors()[-1].tokens == trained


def test_spare_that_had_a_session__gives_up_once_no_syncer_answers() -> None:
    week_ns = 7 * 86_400 * S
    contact = SyncerContact(RunConfig(run_id="r", fragments=1, interval=8))
    contact.disconnect(RefusalKind.SPARE, 0)
    assert contact.reason_to_give_up(week_ns) is None
    contact.disconnect(None, week_ns)
    assert contact.reason_to_give_up(week_ns + S) is None
    assert contact.reason_to_give_up(2 * week_ns) is not None


def pause_for_a_new_recipe(seed: int, up_bytes_per_s: float = 1e9) -> World:
    learners = equal(3, up_bytes_per_s=up_bytes_per_s)
    world = World(seed=seed, learners=learners, fragments=4, fragment_values=150_000, steps=4800)
    world.run_until(lambda: any(each.machine.ledger.steps >= 100 + seed for each in world.sessions), limit_s=100)
    world.syncer.pause(restarts_sites=True)
    return world


@pytest.mark.parametrize("up_bytes_per_s", [1e9, 250_000])
@pytest.mark.parametrize("seed", range(0, 24, 7))
def test_pause_for_a_new_recipe__merges_and_saves_all_work(seed: int, up_bytes_per_s: float) -> None:
    world = pause_for_a_new_recipe(seed, up_bytes_per_s)
    world.run_until(lambda: not world.syncer.alive, limit_s=60)
    ends = world.records(SessionEndLine)
    assert [(end.reason.code, sum(end.lost)) for end in ends] == [(ReasonCode.NEW_RECIPE, 0)] * 3
    trained = sum(learner.machine.ledger.tokens for learner in world.sessions)
    assert world.syncer.snapshot().committed.ancestors()[-1].tokens == trained


def test_pause_for_a_new_recipe__admits_nobody__and_outlasts_no_dead_site() -> None:
    world = pause_for_a_new_recipe(1)
    world.crash(world.sessions[0].session.name)
    late = world.join(LearnerSpec(name="late"))
    world.run_until(lambda: not world.syncer.alive, limit_s=60)
    assert set(late.refusals) == {RefusalKind.PAUSED}
    assert [sum(end.lost) for end in world.records(SessionEndLine)] == [0, 0]


def test_learners__wait_until_the_next_syncer_has_loaded_the_model() -> None:
    world = paused_world(Fault(kind="disk slow", at_ns=190 * S, for_ns=40 * S, factor=300))
    steps = [learner.machine.ledger.steps for learner in world.sessions]
    world.run_until(lambda: world.syncer.alive and len(world.syncer.core.fragments.lost) < 4, limit_s=100)
    assert [learner.machine.ledger.steps for learner in world.sessions] == steps
    world.run_plan()


def test_waiting_learner__gives_up_only_if_it_is_refused() -> None:
    week_ns = 7 * 86_400 * S
    offline = SyncerContact(RunConfig(run_id="r", fragments=1, interval=8))
    offline.pause()
    offline.disconnect(None, 0)
    assert offline.reason_to_give_up(week_ns) is None
    offline.disconnect(RefusalKind.TOKEN, week_ns)
    assert offline.reason_to_give_up(week_ns + S) is None
    assert offline.reason_to_give_up(2 * week_ns) is not None


def test_pause_for_a_new_recipe__restarts_no_site__while_the_syncer_needs_its_copy_of_the_model() -> None:
    learners = equal(2, step_ns=2 * S, up_bytes_per_s=200_000)
    world = World(seed=1, learners=learners, steps=4800, fragments=2, fragment_values=150_000)
    world.run_until(lambda: world.clock.now_ns >= 90 * S, limit_s=100)
    world.syncer.die(20 * S)
    world.run_until(lambda: world.syncer.alive and len(world.syncer.core.roster.present()) == 2, limit_s=100)
    assert world.syncer.core.fragments.lost
    world.syncer.pause(restarts_sites=True)
    world.run_until(lambda: not world.syncer.alive, limit_s=400)
    assert any("no merge is lost" in line.text for line in world.records(NoticeLine))
    assert [(end.reason.code, sum(end.lost)) for end in world.records(SessionEndLine)] == [
        (ReasonCode.NEW_RECIPE, 0)
    ] * 2
