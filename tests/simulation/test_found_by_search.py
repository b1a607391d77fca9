"""Bugs that random simulated runs found in the state machines, each reduced to a small scenario."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.agent.machine.events import StartUpload, UploadEnded, UploadResult
from atoll.protocol.messages import Announce
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import OutcomeLine, SessionEndLine, SlotLine
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.checkers.transfers import Transfers
from tests.simulation.helpers import equal
from tests.simulation.plan import Fault, Plan
from tests.simulation.random_plans import draw
from tests.simulation.rogue_peers import LIES, Rogue
from tests.simulation.search import run_plan
from tests.simulation.world import World


def merged_slots(world: World, name: str, fragment: int | None = None) -> list[int]:
    return [
        s.slot
        for s in world.records(SlotLine)
        if s.slot <= world.slots and fragment in (None, s.fragment) and name in {m.id.session.name for m in s.merged}
    ]


class Spoilt(World):
    """A world in which some contributions are not what they should be."""

    spoil: Any = None

    def fault_of(self, announce: Announce) -> tuple[bool, bool, float]:
        return self.spoil(announce) if self.spoil is not None else (True, True, 1.0)


def test_lock_mode__one_whose_contribution_was_refused_before_its_slot_closed_names_the_slot_again() -> None:
    """Else it names the next one, and the others wait for the skipped one for ever."""
    world = Spoilt(seed=1, learners=equal(3, up_bytes_per_s=2e6), mode="diloco", fragments=1, overlap=0, steps=240)
    seen: list[int] = []

    def spoil(announce: Announce) -> tuple[bool, bool, float]:
        seen.append(announce.seq)
        return (len(seen) % 7 != 0, True, 1.0)

    world.spoil = spoil
    world.run()
    assert any(f.outcome == "refused" for f in world.records(OutcomeLine))


@pytest.mark.slow
@pytest.mark.parametrize("fragments", [1, 2])
def test_full_disk__slots_of_a_fragment_do_not_pile_up(fragments: int) -> None:
    world = World(seed=2, learners=equal(2), fragments=fragments, interval=2 * fragments, steps=400)
    world.at(5 * S, lambda: setattr(world.syncer.disk, "full", True))
    most: list[int] = []
    for tick in range(5, 30):
        world.at(tick * S, lambda: most.append(len(world.syncer.core.slots.live)))
    world.at(25 * S, lambda: setattr(world.syncer.disk, "full", False))
    world.run()
    assert max(most) <= 2 * fragments + 1


@pytest.mark.slow
def test_empty_slots__with_stale_max_0_an_outage_does_not_end_all_merging() -> None:
    """Each waited for the version of a slot that had been empty, so that every later slot was empty too."""
    world = World(seed=3, learners=equal(3), stale_max=0, apply="overwrite", fragments=2, interval=12, steps=720)
    for agent in world.processes:
        world.at(10 * S, agent.bulk.cut)
        world.at(16 * S, agent.bulk.mend)
    world.run()
    late = [s for s in world.records(SlotLine) if s.now_ns > 20 * S and s.slot <= world.slots]
    assert sum(bool(s.merged) for s in late) > 0.9 * len(late)


def test_far_away__the_control_delay_is_measured_and_announcements_come_in_time() -> None:
    """80 ms one way; the first guess of 2 ms for both ways was never replaced."""
    far = LearnerSpec(name="far", step_ns=200 * MS, jitter=0.2, latency_ns=80 * MS)
    world = World(seed=4, learners=[*equal(2), far], fragments=2, interval=12, steps=600)
    world.run()
    assert len(merged_slots(world, "far")) > 0.8 * world.slots


def outcomes(world: World, name: str, reason: ReasonCode) -> int:
    return sum(f.reason.code == reason for f in world.records(OutcomeLine) if f.id.session.name == name)


@pytest.mark.slow
def test_far_away__a_slot_that_is_about_to_close_is_left_for_the_next() -> None:
    """105 ms one way, rounds of 400 ms: a slot whose time was past by the way and 4 ms was taken for late, and open."""
    near = equal(2, step_ns=100 * MS, jitter=0.2)
    far = replace(near[0], name="far", latency_ns=105 * MS)
    settings: dict[str, Any] = {"fragments": 4, "interval": 4, "apply": "overwrite"}
    world = World(seed=5, learners=[*near, far], steps=312, fragment_values=10_000, **settings)
    world.run()
    in_vain = outcomes(world, "far", ReasonCode.SLOT_CLOSED)
    merged = len(merged_slots(world, "far"))
    assert in_vain < 0.15 * (in_vain + merged), (in_vain, merged)


def longest_gap_rounds(world: World, name: str, fragment: int) -> float:
    slots = [world.config.fragments * 4, *merged_slots(world, name, fragment), world.slots]
    return max(b - a for a, b in pairwise(slots)) / world.config.fragments


@pytest.mark.parametrize(("latency_ms", "interval", "overlap"), [(101, 8, 2), (150, 12, 1)])
@pytest.mark.parametrize("apply", ["overwrite", "rebase"])
@pytest.mark.parametrize(("jitter", "seed"), [(0.02, 9), (0.02, 11), (0.0, 9), (0.0, 11)])
@pytest.mark.slow
def test_far_away__no_fragment_is_passed_by_in_each_round(
    latency_ms: int, interval: int, overlap: int, apply: str, jitter: float, seed: int
) -> None:
    """Its slot had just closed each time, or the uplink was free only while its anchor was too old."""
    near = equal(3, step_ns=50 * MS, jitter=jitter, latency_ns=MS)
    far = replace(near[0], name="far", latency_ns=latency_ms * MS)
    settings: dict[str, Any] = {"fragments": 4, "interval": interval, "overlap": overlap, "apply": apply}
    world = World(seed=seed, learners=[*near, far], steps=70 * interval, fragment_values=10_000, **settings)
    world.run()
    gaps = [longest_gap_rounds(world, "far", fragment) for fragment in range(4)]
    assert max(gaps) <= 13, gaps
    in_vain = outcomes(world, "far", ReasonCode.SLOT_CLOSED)
    merged = len(merged_slots(world, "far"))
    assert in_vain < 0.15 * (in_vain + merged), (in_vain, merged)


@pytest.mark.parametrize(
    ("paces_ms", "latency_ms", "slow_at_ms"), [((300, 600), 1, 4600), ((300, 600), 40, 6100), ((300,) * 3, 40, 6300)]
)
def test_one_slow_step__a_slot_that_was_missed_by_a_moment_costs_no_round(
    paces_ms: tuple[int, ...], latency_ms: int, slow_at_ms: int
) -> None:
    """The margin that it taught forbade both boundaries before each closing, and no earlier one was used: 8 slots."""
    learners = [
        LearnerSpec(name=f"l{i}", step_ns=pace * MS, jitter=0.05, latency_ns=latency_ms * MS)
        for i, pace in enumerate(paces_ms)
    ]
    slow = Fault(kind="straggle", learner="l0", at_ns=slow_at_ms * MS, for_ns=300 * MS, factor=2.0)
    settings = {"steps": 120, "fragments": 8, "interval": 24, "learners": 1}  # they start out of phase
    world = run_plan(Plan(seed=slow_at_ms, settings=settings, learners=tuple(learners), faults=(slow,)))
    # The work for the last regular slot goes into the final round.
    lines = [line for line in world.records(OutcomeLine) if line.id.session.name == "l0" and line.slot < world.slots]
    late = [line for line in lines if line.reason.code is ReasonCode.SLOT_CLOSED]
    assert len(late) == 1, "the step was slow at another time than when it matters"
    merged = [0, *merged_slots(world, "l0"), world.slots + 1]
    assert max(b - a for a, b in pairwise(merged)) <= 2


def test_slow_checks__the_margin_of_a_thin_uplink_grows_by_what_the_syncer_needs_too() -> None:
    """The syncer checks acknowledged bytes for another 200 ms. Without a margin for that, 98% of them are late."""
    thin = LearnerSpec(name="thin", step_ns=100 * MS, up_bytes_per_s=85_544, down_bytes_per_s=62_125)
    learners = [LearnerSpec(name="l0", step_ns=200 * MS), thin, LearnerSpec(name="l2", step_ns=400 * MS, jitter=0.6)]
    settings: dict[str, Any] = {"fragments": 3, "interval": 18, "overlap": 1, "apply": "overwrite", "quorum": 1}
    world = World(seed=6, learners=learners, steps=690, fragment_values=10_000, merge_ns=400 * MS, **settings)
    world.run()
    in_vain = outcomes(world, "thin", ReasonCode.BYTES_LATE)
    merged = len(merged_slots(world, "thin"))
    assert in_vain < 0.3 * (in_vain + merged), (in_vain, merged)


@pytest.mark.slow
def test_end_of_grace__one_that_gives_the_quorum_itself_does_not_come_too_late_in_every_slot() -> None:
    """Grace is a step less 1 ns: its next announcement came 1 ns after it; in seed 631 in 63 slots of 64."""
    slow = LearnerSpec(name="slow", step_ns=400 * MS, jitter=0.0, latency_ns=80 * MS, up_bytes_per_s=86_463)
    fast = LearnerSpec(name="l1", step_ns=50 * MS, jitter=0.0, latency_ns=80 * MS)
    settings: dict[str, Any] = {"fragments": 2, "interval": 2, "overlap": 4, "apply": "overwrite", "quorum": 3}
    learners = [slow, fast, replace(fast, name="l2", step_ns=75 * MS, jitter=0.2, latency_ns=MS)]
    world = World(seed=8, learners=learners, steps=139, fragment_values=10_000, merge_ns=40 * MS, **settings)
    world.run()
    in_vain = outcomes(world, "slow", ReasonCode.SLOT_CLOSED)
    merged = len(merged_slots(world, "slow"))
    assert in_vain < 0.25 * (in_vain + merged), (in_vain, merged)


def test_thin_link__nothing_is_tried_that_cannot_arrive_while_the_link_is_known_to_be_thin() -> None:
    """With one fragment "nothing captured for a round" was true at once after each merge: each second try failed."""
    slow: dict[str, Any] = {"step_ns": 500 * MS, "up_bytes_per_s": 3_795, "down_bytes_per_s": 12_176, "jitter": 0.02}
    learners = [LearnerSpec(name="l0", step_ns=500 * MS, jitter=0.6), LearnerSpec(name="thin", **slow)]
    settings: dict[str, Any] = {"fragments": 1, "interval": 6, "overlap": 4, "stale_max": 2, "grace_factor": 0.0}
    world = World(seed=7, learners=learners, steps=700, fragment_values=10_000, **settings)
    world.run()
    in_vain = outcomes(world, "thin", ReasonCode.BYTES_LATE)
    merged = len(merged_slots(world, "thin"))
    assert in_vain < 0.2 * merged, (in_vain, merged)


@pytest.mark.parametrize("seed", [1201, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1202, 1209))])
def test_thin_uplink__no_fragment_misses_its_chance_for_ever_because_it_was_just_overwritten(seed: int) -> None:
    """Its update came whenever the uplink was free; a step later another fragment had taken it: never merged."""
    spec = LearnerSpec(name="l0", step_ns=100 * MS, jitter=0.02, latency_ns=MS)
    thin = replace(spec, name="thin", latency_ns=20 * MS, up_bytes_per_s=60_054)
    settings: dict[str, Any] = {"fragments": 4, "interval": 4, "overlap": 1, "apply": "overwrite"}
    world = World(seed=seed, learners=[spec, thin], steps=234, fragment_values=10_000, **settings)
    world.run()
    counts = [len(merged_slots(world, "thin", fragment)) for fragment in range(4)]
    assert min(counts) >= 5, (seed, counts)


@pytest.mark.slow
def test_thin_uplink__one_contribution_that_came_too_late_does_not_cost_a_fragment_eight_rounds() -> None:
    """The uplink was kept free for it after 8 rounds and after 16. What was captured after 8 came too late."""
    thin = LearnerSpec(name="thin", latency_ns=20 * MS, up_bytes_per_s=50_823.6)
    settings: dict[str, Any] = {"fragments": 4, "interval": 4, "overlap": 2, "apply": "overwrite"}
    world = World(seed=1, learners=[*equal(2), thin], steps=258, fragment_values=10_000, **settings)
    world.run()
    for fragment in range(4):
        slots = merged_slots(world, "thin", fragment)
        assert max(b - a for a, b in pairwise(slots)) <= 16 * 4, (fragment, slots)


def test_short_rounds__bytes_are_waited_for_at_most_half_a_round() -> None:
    """H = 3 and overlap 4: collecting ends after 1.5 steps, and a learner that counted on 4 was always too late."""
    thin = LearnerSpec(name="thin", up_bytes_per_s=50_000 * 2 / 0.265)
    world = World(seed=5, learners=[*equal(2), thin], fragments=1, interval=3, overlap=4, steps=360)
    world.run()
    assert len(merged_slots(world, "thin")) > 0.3 * world.slots


@pytest.mark.slow
def test_thin_downlink__no_fragment_is_fetched_again_and_again_while_others_wait() -> None:
    """A download takes 2.5 slots of 2: the fragment at the head of the queue was newer again each time it had come."""
    thin = LearnerSpec(name="thin", down_bytes_per_s=50_000 * 2 / 0.75)
    world = World(seed=6, learners=[*equal(2), thin], fragments=2, interval=6, overlap=2, steps=600)
    world.run()
    counts = [len(merged_slots(world, "thin", fragment)) for fragment in range(2)]
    assert min(counts) > 0.5 * max(counts), counts


def test_thin_downlink__the_finish_waits_for_updates_that_still_come_down() -> None:
    thin = LearnerSpec(name="thin", down_bytes_per_s=0.2 * 100_000 / 0.3)
    sites = [replace(each, private=True) for each in (*equal(2), thin)]  # the run needs the work of all
    world = World(seed=7, learners=sites, steps=0, tokens=700_000, bits=16)
    world.run()
    assert sum(sum(e.lost) for e in world.records(SessionEndLine)) == 0


def test_seed__one_that_slept_through_it_does_not_send_a_whole_model() -> None:
    slow = LearnerSpec(name="l0", up_bytes_per_s=200_000)
    world = World(seed=8, learners=[slow, *equal(2)[1:]], steps=120, start_wait_ns=1 * S)
    world.at(100 * MS, world.agents["l0"].sleep)
    world.at(8 * S, world.agents["l0"].wake)
    world.run()
    first = min(s.now_ns for s in world.records(SlotLine) if "l0" in {m.id.session.name for m in s.merged})
    assert first < 15 * S


def test_mad_learner__alone_in_its_slots_it_does_not_become_the_model() -> None:
    """K = 1 of 2: "more than half of the slot's contributions" was one."""
    world = Spoilt(seed=9, learners=equal(2), quorum=1, steps=240)
    world.spoil = lambda a: (True, True, 1e30 if a.own_step > 100 and a.c_tokens % 2000 else 1.0)
    world.run()


def test_cut_in_the_last_round__it_is_no_death() -> None:
    world = World(seed=10, learners=equal(3, up_bytes_per_s=1e6), steps=72)
    world.run_until(lambda: world.syncer.core.finish.phase == "final", limit_s=600)
    world.agents["l1"].cut_control()
    world.clock.call_after(1 * S, world.agents["l1"].mend_control)
    world.run()
    assert sum(sum(e.lost) for e in world.records(SessionEndLine)) == 0
    assert {e.reason.code for e in world.records(SessionEndLine)} == {ReasonCode.FINISHED}


@pytest.mark.parametrize("lie", LIES)
def test_rogues_are_put_out_and_the_others_go_on(lie: str) -> None:
    world = World(seed=11, learners=equal(2), steps=120)
    rogues: list[Rogue] = []
    world.at(4 * S, lambda: rogues.append(Rogue(world, lie)))
    world.at(20 * S, lambda: rogues[0].hang_up())
    world.run()
    assert sum(sum(e.lost) for e in world.records(SessionEndLine) if not e.session.name.startswith("rogue")) == 0


def test_rogue__nobody_is_ready_before_version_0_exists() -> None:
    """A report without parameters made a ready learner, and with start_wait = 0 slots began without a model."""
    world = World(seed=12, learners=equal(2, up_bytes_per_s=100_000), steps=60, start_wait_ns=0)
    world.at(1 * S, lambda: Rogue(world, LIES[-1]) and None)
    world.run()
    assert any("before version 0" in notice for notice in world.syncer.notices)


def test_checker__an_upload_that_the_session_before_began_is_none_of_the_new_one() -> None:
    """Both count their contributions from 1: seq 4 of the old session was answered when seq 4 of the new one began."""
    checker = Transfers(SimpleNamespace())
    agent = SimpleNamespace(name="l1")
    for begins_new_session in (True, False):
        checker.upload_begins(agent, StartUpload(1, 4, 100))
        if begins_new_session:
            checker.new_session(agent)
        checker.upload_ended(agent, UploadEnded(1, 4, UploadResult.UNWANTED, 100, 1))
    with pytest.raises(AssertionError, match="was answered, and begins again"):
        checker.upload_begins(agent, StartUpload(1, 4, 100))


def test_finish__one_that_slept_is_waited_for_while_its_bytes_move_before_it_says_a_word() -> None:
    slow = LearnerSpec(name="l0", step_ns=S, jitter=0.6, down_bytes_per_s=2067.1859854991544)
    link: dict[str, Any] = {"up_bytes_per_s": 56844.87585777493, "down_bytes_per_s": 48673.224237522714}
    far = LearnerSpec(name="l1", step_ns=250 * MS, jitter=0.0, latency_ns=80 * MS, **link)
    settings = {"mode": "diloco", "fragments": 1, "interval": 3, "overlap": 0, "steps": 54}
    settings |= {"liveness_timeout_ns": 1_999_999_974, "start_wait_ns": 0}
    faults = Fault(kind="join", at_ns=0, learner="l0"), Fault(kind="sleep", at_ns=57 * S, for_ns=6 * S, learner="l0")
    run_plan(Plan(seed=2004743, settings=settings, learners=(slow, far), faults=faults, bad_share=0.2))


def test_stop__while_files_are_lost__one_that_slept_through_it_is_told_when_it_wakes() -> None:
    plan = Plan(
        seed=2007197,
        settings={"fragments": 1, "interval": 1, "steps": 13},
        learners=(
            LearnerSpec(name="l0", step_ns=200 * MS, jitter=0.0),
            LearnerSpec(name="l2", jitter=0.0, latency_ns=80 * MS),
            LearnerSpec(name="l3", step_ns=50 * MS, jitter=0.0),
        ),
        faults=(
            Fault(kind="straggle", at_ns=134 * MS, for_ns=2 * S, learner="l3", factor=20.0),
            Fault(kind="disk full", at_ns=2364 * MS, for_ns=12 * MS),
            Fault(kind="files lost", at_ns=2700 * MS, for_ns=18 * MS, when="staging"),
            Fault(kind="sleep", at_ns=3 * S, for_ns=3250 * MS, learner="l0"),
            Fault(kind="stop", at_ns=6 * S),
        ),
        merge_ns=40 * MS,
        commit_ns=30 * MS,
        heal_at_ns=7005 * MS,
        limit_ns=740_100 * MS,
    )
    run_plan(plan)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1798330524, id="a pause merges a lost learner's work while another trains"),
        pytest.param(1798331524, id="the final checkpoint is lost after a learner has left"),
        pytest.param(1798331699, id="the syncer dies after a stop before the first slot"),
        pytest.param(1010470, id="the token budget is spent exactly"),
        pytest.param(1798867250, id="an announcement makes the slot before its own the last"),
    ],
)
def test_rare_ends__break_no_rule(seed: int) -> None:
    run_plan(draw(seed))


def test_slow_copies__an_update_does_not_cover_the_last_moment_for_a_capture_in_every_round() -> None:
    """A copy takes a third of a round. Each capture waited until an update was being copied: 24% were merged."""
    slow = LearnerSpec(name="slow", step_ns=160 * MS, jitter=0.0, tokens=4888, copy_ns=337 * MS)
    learners = [slow, LearnerSpec(name="l1", step_ns=80 * MS, jitter=0.0)]
    settings: dict[str, Any] = {"fragments": 3, "interval": 3, "overlap": 1, "stretch_max": 2}
    world = World(seed=1, learners=learners, steps=600, fragment_values=10_000, merge_ns=200 * MS, **settings)
    world.run()
    assert len(merged_slots(world, "slow")) > 0.4 * len(merged_slots(world, "l1"))


def test_checker__a_thin_link_has_not_healed_while_its_slow_chunk_moves() -> None:
    run_plan(draw(1799147727))


def test_checker__an_old_session_may_be_a_spare_of_a_restarted_syncer() -> None:
    run_plan(draw(1799455125))


@pytest.mark.slow
def test_checker__small_learners_that_stall_together_keep_their_stride() -> None:
    run_plan(draw(1799472284))


@pytest.mark.slow
def test_checker__a_cancelled_upload_is_not_in_the_queue() -> None:
    run_plan(draw(1078))


def test_grace_of_the_last_slot__ends_when_the_strong_learner_has_trained_on() -> None:
    run_plan(draw(1799472076))


def test_two_recoveries__do_not_return_work_that_the_first_has_counted_as_lost() -> None:
    run_plan(draw(1799149011))


def test_shards_that_are_farther_than_half_an_interval__break_no_rule() -> None:
    run_plan(draw(1798870324))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1799057526, id="a fork of a checkpoint beyond the run's length"),
        pytest.param(1799058151, id="a new recipe at a checkpoint beyond the run's length"),
        pytest.param(1799058522, id="a fork of a first checkpoint whose commit has not returned"),
    ],
)
def test_stages_at_either_end_of_a_run__break_no_rule(seed: int) -> None:
    run_plan(draw(seed))
