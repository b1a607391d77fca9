"""Everyday faults, each with limits that are derived from the rules and not from a run.

A slot is 3 steps of 100 ms, and a round 8 slots. Tokens count once per fragment.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Any

import pytest

from atoll.protocol.reasons import GOOD_ENDS
from atoll.storage.tape.records import ClosedLine, QuorumLine, StartLine
from simulator.specs import MS, LearnerSpec, S, Site
from tests.simulation.helpers import ends, equal, longest_gap_rounds, regular, yield_of
from tests.simulation.plan import Fault, Plan
from tests.simulation.search import run_plan
from tests.simulation.world import World

NEED = 2 * 10_000 / 0.3
"""Bytes per second that carry one fragment per slot."""
CRASH_TOKENS_MAX = 8 * (24 + 3) * 1000
"""A crash loses at most the steps since the last merge of each fragment."""


def run(seed: int, fleet: list[LearnerSpec], *faults: Fault, sites: Sequence[Site] = (), **settings: Any) -> World:
    """Run a scenario. Check that every fault struck, and that all slots came without a burst (R2)."""
    settings = {"fragments": 8, "interval": 24, **settings}
    world = run_plan(Plan(seed=seed, settings=settings, learners=tuple(fleet), sites=tuple(sites), faults=faults))
    assert len(world.struck) == len(faults)
    times_ns = [line.now_ns for line in world.records(QuorumLine)]
    assert world.records(QuorumLine)[-1].steps == world.length.steps
    slot_ns = world.config.slot_steps * 100 * MS
    assert all(third - first >= slot_ns for first, third in zip(times_ns, times_ns[2:], strict=False))
    return world


def lost_tokens(world: World) -> int:
    return sum(sum(end.lost) for end in ends(world))


def assert_all_work_is_merged(world: World) -> None:
    """With rebase, work that misses a slot goes into a later one (R7, R8)."""
    assert lost_tokens(world) == 0
    assert yield_of(world) >= 0.999


def participation(world: World) -> float:
    """Return the mean share of ready learners that a slot merged."""
    ready = {line.slot: line.ready for line in world.records(ClosedLine)}
    return fmean(min(1, len(line.merged) / ready[line.slot]) for line in regular(world) if ready[line.slot])


def gap_rounds(world: World) -> float:
    """Return the longest gap between merges of a fragment, among the learners that stayed from start to end (R4)."""
    [start] = world.records(StartLine)
    left = {end.session.name for end in ends(world) if end.reason.code not in GOOD_ENDS}
    return max(longest_gap_rounds(world, name, first=0) for name in set(start.ready) - left)


# ---------------------------------------------------------------- learners


@pytest.mark.slow
def test_learner_at_half_the_speed__takes_part_in_every_fragment() -> None:
    world = run(9, [*equal(2), LearnerSpec(name="half", step_ns=200 * MS)], steps=240)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.95
    assert gap_rounds(world) <= 3


def test_late_join__does_not_disturb_the_others() -> None:
    world = run(5, [*equal(2), LearnerSpec(name="late", joins_at_ns=12 * S)], steps=360, learners=2)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.9
    assert gap_rounds(world) <= 3
    assert longest_gap_rounds(world, "late", first=55) <= 2


def test_suspended_learner__continues_its_session() -> None:
    """It sleeps for 5 rounds, and needs up to 2 more to be merged again (R4, R10)."""
    world = run(13, equal(3), Fault(kind="sleep", learner="l1", at_ns=15 * S, for_ns=12 * S), steps=480)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.9
    assert gap_rounds(world) <= 8


@pytest.mark.slow
def test_crashes_that_change_the_quorum__leave_no_backlog() -> None:
    """The last two crashes overlap, so the quorum falls from 3 to 2 and rises again."""
    crashes = [
        Fault(kind="crash", learner=name, at_ns=at_ms * MS, for_ns=for_s * S)
        for name, at_ms, for_s in (("l3", 8000, 4), ("l2", 15_000, 4), ("l2", 24_000, 5), ("l3", 24_100, 7))
    ]
    world = run(4, equal(4), *crashes, steps=480, quorum=3)
    assert lost_tokens(world) <= len(crashes) * CRASH_TOKENS_MAX
    assert yield_of(world) >= 0.94
    assert participation(world) >= 0.85
    assert gap_rounds(world) <= 3


@pytest.mark.slow
def test_crash_in_the_final_round__costs_the_others_nothing() -> None:
    """The uplinks stretch the final round to 2 seconds, so the crash interrupts an upload (R22)."""
    crash = Fault(kind="crash", learner="l1", at_ns=0, when="final")
    world = run(14, equal(3, up_bytes_per_s=1.2 * NEED), crash, steps=240)
    assert lost_tokens(world) <= CRASH_TOKENS_MAX
    assert yield_of(world) >= 0.96
    assert participation(world) >= 0.95
    assert gap_rounds(world) <= 3


# ---------------------------------------------------------------- the syncer


@pytest.mark.slow
def test_full_disk__delays_merges_and_loses_nothing() -> None:
    world = run(12, equal(3), Fault(kind="disk full", at_ns=10 * S, for_ns=5 * S), steps=360)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.9
    assert gap_rounds(world) <= 4


def test_suspended_syncer__loses_no_learner() -> None:
    world = run(11, equal(3), Fault(kind="syncer sleeps", at_ns=10 * S, for_ns=10 * S), steps=360)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.9
    assert gap_rounds(world) <= 4


# ---------------------------------------------------------------- links


@pytest.mark.parametrize(
    ("seed", "count", "at_s", "for_s", "settings"),
    [
        (1, 4, 8, 1, {"steps": 240}),
        pytest.param(2, 3, 10, 30, {"steps": 480}, marks=pytest.mark.slow),
        pytest.param(3, 2, 20, 1000, {"steps": 10_800, "fragments": 2}, marks=pytest.mark.slow),
    ],
)
def test_outage_of_all_links__loses_nothing(seed: int, count: int, at_s: int, for_s: int, settings: Any) -> None:
    """Each run is longer than its outage, because an offline learner gives up at the run's last step."""
    learners = equal(count)
    cuts = [
        Fault(kind=kind, learner=spec.name, at_ns=at_s * S, for_ns=for_s * S)
        for spec in learners
        for kind in ("cut control", "cut bulk")
    ]
    world = run(seed, learners, *cuts, **settings)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.95
    assert gap_rounds(world) <= 3


def test_learner_that_can_send_but_not_receive__loses_nothing() -> None:
    """It counts as ready for the 4.2 rounds of the partition, and needs up to 2 more to be merged again (R4)."""
    world = run(10, equal(3), Fault(kind="partition down", learner="l1", at_ns=10 * S, for_ns=10 * S), steps=360)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.85
    assert gap_rounds(world) <= 8


def test_shared_link__merges_both_of_its_learners() -> None:
    """The link carries f = 0.9 of their need, so the gap is at most 2 * ceil(1 / f) + 2 rounds (R4)."""
    home = Site(name="home", up_bytes_per_s=0.9 * 2 * NEED, down_bytes_per_s=0.9 * 2 * NEED)
    behind = [LearnerSpec(name=f"home{i}", site="home") for i in range(2)]
    world = run(8, [*equal(2), *behind], sites=[home], steps=480)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.75
    assert gap_rounds(world) <= 6


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "link"), [(6, {"up_bytes_per_s": NEED / 5}), (7, {"down_bytes_per_s": NEED / 5})])
def test_link_with_a_fifth_of_the_need__is_merged_every_12_rounds(seed: int, link: dict[str, Any]) -> None:
    """The data is private, or the final round of so short a run would not wait for the thin link (R22)."""
    world = run(seed, [*equal(3, private=True), LearnerSpec(name="thin", private=True, **link)], steps=960)
    assert_all_work_is_merged(world)
    assert participation(world) >= 0.75
    assert gap_rounds(world) <= 12
