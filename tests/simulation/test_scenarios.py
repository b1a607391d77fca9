"""The real core in virtual time. Invariants are checked after every event (tests/simulation/checkers/); these tests
look at what a run as a whole must show."""

from __future__ import annotations

import itertools
from dataclasses import replace
from math import ceil

import pytest

from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import (
    ClosedLine,
    MemberLine,
    OutcomeLine,
    QuorumLine,
    ResumedLine,
    SeedLine,
    SlotLine,
)
from atoll.syncer.machine.events import PauseRequested, StopRequested
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.helpers import ends, equal, longest_gap_rounds, merged_slots, merges_of, regular, yield_of
from tests.simulation.world import World

SLOT_NS = 300 * MS
FRAGMENT_BYTES = 100_000
NEED = FRAGMENT_BYTES / 0.3
"""Bytes per second that one fragment per slot takes at 3 steps of 100 ms."""


# ---------------------------------------------------------------- equal and unequal learners


@pytest.mark.parametrize("apply", ["rebase", "overwrite"])
def test_equal_learners__everyone_is_in_every_slot(apply: str) -> None:
    world = World(seed=1, learners=equal(4), apply=apply)
    world.run()
    # Learners keep the work for the last regular slot, and upload it in the final round.
    assert all(len(slot.merged) == 4 for slot in world.records(SlotLine) if slot.slot != world.slots)
    assert len(regular(world)) == world.slots
    assert yield_of(world) > (0.999 if apply == "rebase" else 0.93)


def test_equal_learners__nobody_waits_after_the_first_parameters() -> None:
    world = World(seed=2, learners=equal(4), steps=72)
    world.run()
    for learner in world.sessions:
        assert "lock" not in learner.blocked_ns
        assert learner.blocked_ns["parameters"] < 1 * S


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_speeds_1_to_7__everyone_takes_part_in_every_fragment(seed: int) -> None:
    factors = (1, 2, 3, 4, 7)
    learners = [LearnerSpec(name=f"x{k}", step_ns=100 * MS * k) for k in factors]
    world = World(seed=seed, learners=learners)
    world.run()
    for k in factors:
        assert merges_of(world, f"x{k}") >= 0.95 * world.slots
        assert longest_gap_rounds(world, f"x{k}") <= 2
    assert yield_of(world) > 0.999


@pytest.mark.slow
def test_a_step_that_spans_many_slots__its_learner_still_reaches_every_fragment() -> None:
    """One step of the slow learner spans 8 slots: a cap on queued transfers would starve it (capture.py)."""
    slow = LearnerSpec(name="slow", step_ns=2400 * MS)
    world = World(seed=3, learners=[*equal(3), slow], steps=720)
    world.run()
    assert longest_gap_rounds(world, "slow", first=17) <= 2 + 1
    assert merges_of(world, "slow") >= 0.4 * world.slots


# ---------------------------------------------------------------- pace (R2)


@pytest.mark.parametrize("quorum", [1, 4, *(pytest.param(quorum, marks=pytest.mark.slow) for quorum in (2, 5))])
def test_pace__slots_go_with_the_kth_fastest(quorum: int) -> None:
    factors = (1, 2, 3, 4, 7)
    learners = [LearnerSpec(name=f"x{k}", step_ns=100 * MS * k, jitter=0.1) for k in factors]
    world = World(seed=4, learners=learners, quorum=quorum, steps=360)
    world.run()
    quorums = [q.now_ns for q in world.records(QuorumLine)]
    steps = (quorums[-1] - quorums[10]) / (100 * MS * factors[quorum - 1])
    slots = len(quorums) - 11
    assert steps / slots == pytest.approx(world.config.slot_steps, rel=0.1), "one slot per s steps of the K-th fastest"


@pytest.mark.slow
def test_pace__surplus_from_an_outage_is_forgotten() -> None:
    """Otherwise hundreds of slots run within a second after an outage."""
    world = World(seed=5, learners=equal(4), steps=480)

    def cut(yes: bool) -> None:
        for agent in world.agents.values():
            (agent.cut_control if yes else agent.mend_control)()

    world.at(10 * S, lambda: cut(True))
    world.at(25 * S, lambda: cut(False))
    world.run()
    times = [q.now_ns for q in world.records(QuorumLine)]
    after = [t for t in times if t > 25 * S]
    assert not [t for t in times if 11 * S < t < 25 * S]
    for first, third in zip(after, after[2:], strict=False):
        assert third - first > 0.8 * SLOT_NS, "no burst of slots"


def test_pace__a_change_of_the_fastest_leaves_no_backlog() -> None:
    fast = LearnerSpec(name="fast", step_ns=25 * MS)
    world = World(seed=6, learners=[fast, *equal(2)], quorum=2, steps=360)
    world.at(12 * S, lambda: world.crash("fast"))
    world.run()
    times = [q.now_ns for q in world.records(QuorumLine)]
    late = [b - a for a, b in itertools.pairwise(times) if a > 13 * S]
    assert min(late) > 0.8 * SLOT_NS


# ---------------------------------------------------------------- failures


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_recovery__learner_dies_in_mid_upload__work_is_merged_once(seed: int) -> None:
    learners = equal(3, up_bytes_per_s=1.5 * NEED)
    world = World(seed=seed, learners=learners, steps=360)
    world.at(10 * S + seed * 37 * MS, lambda: world.crash("l1", back_after_ns=4 * S))
    world.run()
    sessions = [e for e in ends(world) if e.session.name == "l1"]
    assert len(sessions) == 2
    assert sessions[0].session.generation < sessions[1].session.generation
    assert sum(sessions[0].lost) > 0
    assert sum(sessions[0].merged) > 0
    assert longest_gap_rounds(world, "l0") <= 2, "the others do not notice"
    mine = [m for m in world.records(MemberLine) if m.session.generation == sessions[1].session.generation]
    back = next(m.now_ns for m in mine if m.state == "ready")
    first = next(s.slot for s in regular(world) if s.now_ns > back)
    assert longest_gap_rounds(world, "l1", first=first) <= 3


def test_recovery__a_name_that_is_alive_is_refused_until_its_session_ends() -> None:
    world = World(seed=8, learners=equal(2), steps=240)
    original = world.agents["l1"]
    world.at(5 * S, lambda: world.join(LearnerSpec(name="l1")))
    world.at(9 * S, original.die)
    world.at(9 * S, lambda: original.learner.die())
    world.run()
    sessions = [e for e in ends(world) if e.session.name == "l1"]
    assert len(sessions) == 2
    ready = [m for m in world.records(MemberLine) if m.session.name == "l1" and m.state == "ready"]
    assert ready[1].now_ns > 9 * S


def test_hang__a_learner_that_wakes_goes_on_and_loses_nothing() -> None:
    world = World(seed=9, learners=equal(3), steps=240)
    world.at(8 * S, lambda: world.hang("l1", 6 * S))
    world.run()
    states = [m.state for m in world.records(MemberLine) if m.session.name == "l1"]
    assert "idle" in states
    assert "away" not in states, "its agent lives"
    assert sum(sum(e.lost) for e in ends(world)) == 0
    assert yield_of(world) > 0.999


def test_link__control_cut_and_back__the_same_session_goes_on() -> None:
    world = World(seed=10, learners=equal(3), steps=240)
    world.at(8 * S, lambda: world.agents["l1"].cut_control())
    world.at(12 * S, lambda: world.agents["l1"].mend_control())
    world.run()
    assert len([e for e in ends(world) if e.session.name == "l1"]) == 1
    assert yield_of(world) > 0.999


@pytest.mark.parametrize("apply", ["rebase", pytest.param("overwrite", marks=pytest.mark.slow)])
def test_link__bulk_cut_for_long__participation_falls_and_the_books_hold(apply: str) -> None:
    world = World(seed=11, learners=equal(3), steps=480, apply=apply)

    def cut(yes: bool) -> None:
        bulk = world.agents["l1"].bulk
        (bulk.hold if yes else bulk.release)()

    world.at(8 * S, lambda: cut(True))
    world.at(28 * S, lambda: cut(False))
    world.run()
    assert merges_of(world, "l1") < merges_of(world, "l0") - 40
    assert any(
        f.reason.code in (ReasonCode.BYTES_LATE, ReasonCode.STALE)
        for f in world.records(OutcomeLine)
        if f.id.session.name == "l1"
    )


def test_seeder_dies_before_version_0_is_whole__another_is_named() -> None:
    learners = equal(3, up_bytes_per_s=NEED / 10)
    world = World(seed=12, learners=learners, steps=60, start_wait_ns=5 * S)
    world.at(1 * S, lambda: world.crash("l0"))
    world.run()
    [seed] = world.records(SeedLine)
    assert seed.source == "l1"


def test_disk_full__merges_stop_learners_go_on_and_all_is_merged_later() -> None:
    world = World(seed=14, learners=equal(3), steps=240)

    def full(yes: bool) -> None:
        world.syncer.disk.full = yes

    world.at(8 * S, lambda: full(True))
    world.at(11 * S, lambda: full(False))
    world.run()
    assert len([line for line in world.records(SlotLine) if 8.1 * S < line.now_ns < 11 * S]) <= world.config.fragments
    assert yield_of(world) > 0.999
    assert min(e.steps for e in ends(world)) >= 235


# ---------------------------------------------------------------- thin links (R4)


@pytest.mark.parametrize("share", [0.9, 0.4])
@pytest.mark.slow
def test_thin_uplink__every_fragment_is_merged_within_the_bound(share: float) -> None:
    thin = LearnerSpec(name="thin", up_bytes_per_s=share * NEED)
    world = World(seed=15, learners=[replace(spec, private=True) for spec in (*equal(3), thin)], steps=960)
    world.run()
    rows = merged_slots(world)
    counts = [len(rows["thin", fragment]) for fragment in range(world.config.fragments)]
    mean = sum(counts) / len(counts)
    assert longest_gap_rounds(world, "thin", first=33) <= 2 * ceil(1 / share) + 2
    assert min(counts) >= mean / 2, f"all fragments alike: {counts}"
    assert mean * world.config.fragments >= 0.7 * share * world.slots
    for name in ("l0", "l1", "l2"):
        assert merges_of(world, name) >= 0.95 * world.slots, "a thin link costs the others nothing"
    assert yield_of(world) > 0.999, "with private data, the final round waits for its last work (R22)"


@pytest.mark.parametrize("share", [pytest.param(0.9, marks=pytest.mark.slow), 0.4])
@pytest.mark.parametrize("apply", ["rebase", pytest.param("overwrite", marks=pytest.mark.slow)])
def test_thin_downlink__no_work_is_merged_twice_and_nobody_is_stuck(share: float, apply: str) -> None:
    thin = LearnerSpec(name="thin", down_bytes_per_s=share * NEED)
    world = World(seed=16, learners=[*equal(3), thin], steps=960, apply=apply)
    world.run()
    assert longest_gap_rounds(world, "thin", first=33) <= 2 * ceil(1 / share) + 2


# ---------------------------------------------------------------- lock modes


def test_streaming__all_learners_are_in_every_slot_and_take_at_the_same_step() -> None:
    world = World(seed=17, learners=equal(3, jitter=0.2), mode="streaming", overlap=2)
    world.run()
    assert all(len(slot.merged) == 3 for slot in regular(world))
    for slot in regular(world):
        assert {m.own_step for m in slot.merged} == {slot.slot * world.config.slot_steps}


def test_diloco__one_fragment_all_learners_every_interval() -> None:
    world = World(seed=18, learners=equal(3), mode="diloco", fragments=1, overlap=0)
    world.run()
    assert [len(slot.merged) for slot in regular(world)] == [3] * 10
    assert all("lock" in learner.blocked_ns for learner in world.sessions)


def test_lock_mode__a_dead_learner_does_not_stop_the_others() -> None:
    world = World(seed=19, learners=equal(3), mode="diloco", fragments=1, overlap=0, steps=360)
    world.at(10 * S, lambda: world.crash("l2"))
    world.run()
    assert len(regular(world)[-1].merged) == 2


def test_lock_mode__a_learner_comes_back() -> None:
    world = World(seed=20, learners=equal(3), mode="streaming", steps=360)
    world.at(10 * S, lambda: world.crash("l2", back_after_ns=3 * S))
    world.run()
    assert len(regular(world)[-1].merged) == 3


# ---------------------------------------------------------------- the finish (R22)


def test_finish__all_work_is_merged_and_all_hold_the_final_version() -> None:
    world = World(seed=21, learners=[*equal(2), LearnerSpec(name="slow", step_ns=700 * MS)])
    world.run()
    assert yield_of(world) == 1.0
    finals = [s for s in world.records(SlotLine) if s.slot > world.slots]
    assert [s.slot for s in sorted(finals, key=lambda s: s.slot)] == list(range(81, 89))
    assert all(e.reason.code == ReasonCode.FINISHED for e in ends(world))


def test_finish__one_that_dies_in_it_is_not_waited_for() -> None:
    world = World(seed=22, learners=equal(3, up_bytes_per_s=NEED * 1.2), steps=72)
    world.run_until(lambda: world.syncer.core.finish.phase == "final", limit_s=600)
    begun = world.clock.now_ns
    world.crash("l1")
    world.run()
    assert world.clock.now_ns - begun < 20 * S
    assert {e.session.name for e in ends(world) if e.reason.code == ReasonCode.FINISHED} == {"l0", "l2"}


def test_finish__one_that_hangs_in_it_is_waited_for_only_for_the_bound() -> None:
    world = World(seed=23, learners=equal(3))
    world.at(23 * S + 700 * MS, lambda: world.hang("l1", 1000 * S))
    world.run()
    assert world.clock.now_ns < 60 * S
    lost = {e.session.name: sum(e.lost) for e in ends(world)}
    assert lost["l0"] == lost["l2"] == 0 < lost["l1"]


def test_finish__a_newcomer_in_it_is_told_so() -> None:
    world = World(seed=24, learners=equal(2, up_bytes_per_s=NEED / 2), steps=72)
    world.run_until(lambda: world.syncer.core.finish.phase == "final", limit_s=600)
    world.join(LearnerSpec(name="late"))
    world.run()
    assert world.agents["late"].session is None
    assert {e.session.name for e in ends(world)} == {"l0", "l1"}


def test_stop__ctrl_c_makes_the_newest_slot_the_last_and_nothing_is_lost() -> None:
    world = World(seed=25, learners=equal(3))
    world.at(9 * S + 50 * MS, lambda: world.syncer.feed(StopRequested()))
    world.run()
    assert 20 < len(world.records(QuorumLine)) < 40
    assert yield_of(world) == 1.0


def test_pause__the_run_continues_after_it_with_the_same_learners_and_nothing_is_lost() -> None:
    world = World(seed=27, learners=equal(3))
    world.at(9 * S + 50 * MS, lambda: world.syncer.feed(PauseRequested()))
    world.run()
    assert len(world.records(ResumedLine)) == 1
    assert len(regular(world)) == world.slots
    last_slot = world.syncer.core.slots.last
    assert all(slot.merged for slot in world.records(SlotLine) if slot.slot != last_slot), "no slot was cut off"
    assert yield_of(world) == 1.0


@pytest.mark.parametrize(("mode", "copy_ns"), [("decoupled", 0), ("decoupled", 20 * MS), ("streaming", 0)])
def test_sigterm__the_last_work_of_the_learner_is_merged_after_it_has_left(mode: str, copy_ns: int) -> None:
    world = World(seed=26, learners=equal(3, copy_ns=copy_ns), mode=mode)
    world.at(9 * S + 50 * MS, lambda: world.agents["l1"].learner.terminate())
    world.run()
    [end] = [end for end in ends(world) if end.session.name == "l1"]
    assert end.reason.code == ReasonCode.INTERRUPTED
    assert sum(end.lost) <= 0.1 * end.tokens * (mode != "decoupled"), "lock modes lose what follows their last upload"


@pytest.mark.parametrize("learners", [1, 3])
@pytest.mark.parametrize("at_ms", range(9000, 9400, 100))
def test_sigterm__to_all_learners__loses_no_step(learners: int, at_ms: int) -> None:
    world = World(seed=26, learners=equal(learners, latency_ns=120 * MS))
    for name in world.agents:
        world.at(at_ms * MS, lambda name=name: world.agents[name].learner.terminate())
    world.at(13 * S, lambda: world.syncer.feed(PauseRequested()))
    world.run_until(lambda: len(ends(world)) == learners, limit_s=20)
    assert [sum(end.lost) for end in ends(world)] == [0] * learners


# ---------------------------------------------------------------- the whole


def test_runs_of_a_seed_give_equal_tapes() -> None:
    def tape() -> list[object]:
        learners = [LearnerSpec(name=f"x{k}", step_ns=100 * MS * k, jitter=0.3) for k in (1, 2, 3)]
        world = World(seed=0, learners=learners, steps=90)
        world.at(3 * S, lambda: world.crash("x2", back_after_ns=2 * S))
        world.run()
        return list(world.syncer.tape)

    assert tape() == tape() == tape()


def test_quorum_counts_ready__participation_is_reported_apart() -> None:
    """The tape counts ready, live and participating learners separately."""
    world = World(seed=26, learners=equal(4), steps=240)
    world.at(5 * S, lambda: world.hang("l3", 100 * S))
    world.run()
    hung_ns = 5 * S + world.config.liveness_timeout_ns + 3 * S
    late = [c for c in world.records(ClosedLine) if c.now_ns > hung_ns and c.slot < world.slots]
    assert late
    assert all((c.ready, c.live, len(c.participants)) == (3, 4, 3) for c in late)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["diloco", "streaming"])
def test_lock_mode__a_stream_that_comes_back_in_mid_step_does_not_begin_a_wait(mode: str) -> None:
    """The work of a contribution is unsettled when the stream is cut; Welcome comes while a step is being trained."""
    fragments, overlap = (1, 0) if mode == "diloco" else (8, 2)
    thin = equal(2, up_bytes_per_s=NEED / 4, latency_ns=20 * MS)
    for offset in range(0, 4000, 390):
        world = World(seed=27, learners=thin, mode=mode, fragments=fragments, overlap=overlap, steps=96)
        world.at(4 * S + offset * MS, lambda w=world: w.agents["l1"].cut_control())
        world.at(5 * S + offset * MS, lambda w=world: w.agents["l1"].mend_control())
        world.run()


@pytest.mark.parametrize(
    ("apply", "every_ms"),
    [
        ("rebase", 520),
        pytest.param("rebase", 130, marks=pytest.mark.slow),
        pytest.param("overwrite", 130, marks=pytest.mark.slow),
    ],
)
def test_link__a_short_cut_of_the_control_stream_costs_no_session(apply: str, every_ms: int) -> None:
    """Shorter than the time between two reports: what is told again must not look older than what was heard."""
    factors = (1, 2, 3)
    learners = [LearnerSpec(name=f"x{k}", step_ns=100 * MS * k) for k in factors]
    for offset in range(0, 1800, every_ms):
        world = World(seed=28, learners=learners, apply=apply, steps=60)
        for k in factors:
            agent = world.agents[f"x{k}"]
            world.at((2000 + offset) * MS, lambda a=agent: a.cut_control())
            world.at((2050 + offset) * MS, lambda a=agent: a.mend_control())
        world.run()
        assert {e.reason.code for e in ends(world)} == {ReasonCode.FINISHED}


@pytest.mark.parametrize("at_ms", [7096, *(pytest.param(at, marks=pytest.mark.slow) for at in range(7120, 7200, 24))])
def test_streaming__updates_that_are_held_back_leave_a_place_for_the_one_that_is_awaited(at_ms: int) -> None:
    """overlap = 7 slots: as many updates may be held back at once; with 4 places the awaited one never came."""
    far = {"jitter": 0.5, "latency_ns": 300 * MS, "up_bytes_per_s": 500_000}
    learners = [
        LearnerSpec(name="l0", **far),
        LearnerSpec(name="l1", step_ns=300 * MS, down_bytes_per_s=2e6, **far),
        LearnerSpec(name="l2", step_ns=300 * MS, jitter=0.5),
    ]
    world = World(seed=162, learners=learners, mode="streaming", apply="overwrite", overlap=7, interval=8, steps=60)
    world.at(at_ms * MS, lambda: world.agents["l1"].cut_control())
    world.at((at_ms + 1000) * MS, lambda: world.agents["l1"].mend_control())
    world.run(limit_s=300)


def test_finish__far_learners_whose_uploads_take_a_round_trip_each_lose_nothing() -> None:
    """8 uploads one after the other, 600 ms each: longer than the liveness timeout, which no average transfer shows."""
    world = World(seed=30, learners=[*equal(1), LearnerSpec(name="far", latency_ns=300 * MS)], steps=60, interval=8)
    world.run()
    assert sum(sum(e.lost) for e in ends(world)) == 0


def test_link__a_cut_near_the_end_is_no_reason_to_give_up() -> None:
    world = World(seed=31, learners=equal(2), steps=60)
    for name in ("l0", "l1"):
        agent = world.agents[name]
        world.at(5000 * MS, lambda a=agent: a.cut_control())
        world.at(7000 * MS, lambda a=agent: a.mend_control())
    world.run()
    assert {e.reason.code for e in ends(world)} == {ReasonCode.FINISHED}
    assert yield_of(world) == 1.0


@pytest.mark.parametrize("overlap", [2, 4])
@pytest.mark.slow
def test_far__a_round_trip_longer_than_a_slot_costs_no_participation(overlap: int) -> None:
    """400 ms there and back, a slot every 300 ms: a transfer that waited for the answer to the one before halved it."""
    learners = [LearnerSpec(name=f"l{i}", step_ns=100 * MS, latency_ns=200 * MS) for i in range(3)]
    world = World(seed=3, learners=learners, steps=600, overlap=overlap)
    while not world.syncer.over:
        world.clock.run_next()
    slots = [line for line in world.syncer.tape if isinstance(line, SlotLine) and line.slot <= 200]
    assert sum(len(line.merged) for line in slots) >= 0.95 * len(slots) * len(learners)
