"""A learner yields its machine, and its agent uploads the rest (R41)."""

from __future__ import annotations

import pytest

from atoll.agent.machine.last_upload import LastUpload
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import GrantLine, MemberLine, OutcomeLine, SessionEndLine
from atoll.syncer.machine.events import SiteLockedOut
from atoll.syncer.machine.learners.members import UPLOADER_WAIT_NS
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.world import World

YIELD_NS = 12 * S
MODEL_BYTES_PER_S = 8 * 100_000 / 2.4
"""Rate at which a link carries the model once per round, in bf16."""


def world_with_yield(at_ns: int = YIELD_NS, *, link: float = 1.0, name: str = "home", **settings: object) -> World:
    rate = link * MODEL_BYTES_PER_S
    home = LearnerSpec(name=name, latency_ns=40 * MS, up_bytes_per_s=rate, down_bytes_per_s=8 * rate)
    learners = [LearnerSpec(name="a"), LearnerSpec(name="b"), home]
    world = World(seed=3, learners=learners, **{"steps": 240, "bits": 16, **settings})
    world.at(at_ns, lambda: world.agents[name].learner.terminate(yielding=True))
    return world


def first_end(world: World, name: str = "home") -> SessionEndLine:
    return min((end for end in world.records(SessionEndLine) if end.session.name == name), key=lambda end: end.session)


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
@pytest.mark.parametrize("link", [0.5, 1.2, 20.0])
def test_yield__frees_the_machine_within_a_step__and_loses_no_work(link: float, shards: int) -> None:
    world = world_with_yield(link=link, shards=shards, stretch_max=1)
    world.run_until(lambda: world.clock.now_ns > YIELD_NS + 110 * MS, limit_s=60)
    assert not world.agents["home"].learner.alive
    assert world.agents["home"].alive
    world.run()
    end = first_end(world)
    assert (end.reason.code, sum(end.lost)) == (ReasonCode.YIELDED, 0)
    assert not world.agents["home"].alive


def test_work_that_misses_its_slot__is_offered_again() -> None:
    world = world_with_yield()
    world.at(YIELD_NS, world.agents["home"].bulk.hold)
    world.at(YIELD_NS + 3 * S, world.agents["home"].bulk.release)
    world.run()
    assert any(line.now_ns > YIELD_NS and line.id.session.name == "home" for line in world.records(OutcomeLine))
    assert sum(first_end(world).lost) == 0


def test_learner_returns__before_its_last_upload_has_ended() -> None:
    world = world_with_yield()
    world.at(YIELD_NS + 300 * MS, lambda: world.join(world.agents["home"].spec))
    world.run()
    back = [line for line in world.records(GrantLine) if line.session.name == "home"][1]
    assert back.now_ns < YIELD_NS + 500 * MS < first_end(world).now_ns
    assert sum(first_end(world).lost) == 0


@pytest.mark.parametrize("after_ms", [-500, 300])
@pytest.mark.parametrize("fault", ["link", "syncer"])
def test_last_upload__survives_an_outage(fault: str, after_ms: int) -> None:
    world = world_with_yield()
    at_ns = YIELD_NS + after_ms * MS
    if fault == "link":
        world.at(at_ns, world.agents["home"].cut_control)
        world.at(at_ns + 2 * S, world.agents["home"].mend_control)
    else:
        world.at(at_ns, lambda: world.syncer.die(2 * S))
    world.run()
    assert sum(first_end(world).lost) == 0
    assert len(world.records(GrantLine)) == 3, "the agent never asks for a new session"


def test_agent_that_dies_after_the_yield__is_given_up() -> None:
    world = world_with_yield(steps=1000)
    world.at(YIELD_NS + 300 * MS, world.agents["home"].die)
    world.run()
    end = first_end(world)
    assert end.now_ns == pytest.approx(YIELD_NS + UPLOADER_WAIT_NS, abs=S)
    assert sum(end.lost) > 0
    assert [line.state for line in world.records(MemberLine) if line.session == end.session] == ["ready", "ended"]


def test_run_that_ends_during_the_last_upload__does_not_wait_for_it() -> None:
    world = world_with_yield(steps=126, link=0.5)
    world.run()
    assert first_end(world).now_ns < YIELD_NS + 2 * S


def test_revoked_site__cannot_finish_its_last_upload() -> None:
    world = world_with_yield(name="home@lab")
    world.at(YIELD_NS + 300 * MS, lambda: world.syncer.feed(SiteLockedOut("lab", "revoked")))
    world.run()
    assert first_end(world, "home@lab").now_ns < YIELD_NS + 400 * MS


def test_last_learner_yields__and_its_work_is_merged_without_waiting_for_another() -> None:
    world = World(seed=3, learners=[LearnerSpec(name="home", latency_ns=40 * MS)], steps=4000)
    world.at(YIELD_NS, lambda: world.agents["home"].learner.terminate(yielding=True))
    world.run_until(lambda: bool(world.records(SessionEndLine)), limit_s=20)
    assert sum(first_end(world).lost) == 0
    assert world.syncer.core.slots.reached <= 120 // 3 + 2 * world.config.fragments


def test_last_upload__for_a_distant_slot__does_not_end_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LastUpload, "_slot_for", lambda self, work: 1200 + work.announce.fragment)
    world = World(seed=3, learners=[LearnerSpec(name="home")], steps=4000)
    world.at(YIELD_NS, lambda: world.agents["home"].learner.terminate(yielding=True))
    world.at(100 * S, lambda: None)
    world.run_until(lambda: world.clock.now_ns >= 100 * S, limit_s=200)
    assert world.syncer.core.slots.reached < 60


def test_agents_that_never_finish__are_limited_in_number_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LastUpload, "done", False)
    monkeypatch.setattr("atoll.learner.machine.learner.LAST_UPLOAD_NS", 10**18)
    monkeypatch.setattr("atoll.syncer.machine.learners.members.LAST_UPLOAD_NS", 10 * S)
    world = World(seed=3, learners=[LearnerSpec(name="home")], steps=4000)
    for second in (2, 4, 6, 8):
        world.at(second * S, lambda: world.agents["home"].learner.terminate(yielding=True))
        world.at(second * S + 500 * MS, lambda: world.join(world.agents["home"].spec))
    world.run_until(lambda: world.clock.now_ns > 9 * S, limit_s=10)
    assert len(world.syncer.core.roster.uploaders()) == 2
    world.run_until(lambda: not world.syncer.core.roster.uploaders(), limit_s=70)


@pytest.mark.parametrize("fragments", [2, 8, 24])
@pytest.mark.parametrize("job_steps", [29, 58, 77])
def test_a_chain_of_jobs__trains_as_much_as_one_long_job(job_steps: int, fragments: int) -> None:
    spec = LearnerSpec(name="a")
    world = World(seed=3, learners=[spec], steps=240, interval=24, fragments=fragments, stretch_max=1)
    for job in range(230 // job_steps):
        world.run_until(lambda job=job: len(world.sessions) > job, limit_s=600)
        world.run_until(lambda: world.sessions[-1].machine.ledger.steps == job_steps - 1, limit_s=600)
        world.sessions[-1].terminate()
        world.run_until(lambda job=job: len(world.records(SessionEndLine)) > job, limit_s=600)
        world.join(spec)
    world.run()
    ends = world.records(SessionEndLine)
    assert sum(end.steps for end in ends) == pytest.approx(240, abs=world.config.slot_steps / 2 + 2)
    assert not any(any(end.lost) for end in ends)
