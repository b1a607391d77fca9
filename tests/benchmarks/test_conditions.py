"""The named conditions of the quality trials have the timing that they claim."""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.protocol.config import INTERVAL
from atoll.storage.tape.records import Record
from benchmarks.conditions import FAR, NEAR, Condition, mean_delay, missed_share
from benchmarks.speed.rehearsal.costs import calibrated_costs
from benchmarks.speed.rehearsal.fleet import Fleet
from benchmarks.speed.rehearsal.load import Job
from simulator.world import LearnerSpec, World, even_layout

REAL_STAGES = {
    0: {"copy_out": 0.0, "upload": 0.0, "merge": 0.0, "download": 0.0, "copy_in": 1.0},
    1: {"copy_out": 1.0, "upload": 0.0, "merge": 0.4, "download": 0.0, "copy_in": 1.0},
}
"""From `python -m benchmarks.speed.delay`, by the steps that a program runs ahead of its GPU."""
FEWEST_CORES_8B = Job("8B", 2, sites=8, machines=1, cores=96, memory_gb=256, bits=4, link_gbit_per_s=1)


def tape_of(condition: Condition, sites: int, fragments: int) -> list[Record]:
    layout = even_layout(fragments, 100_000)
    site = condition.apply_to(LearnerSpec(name="", step_ns=condition.step_ns), layout)
    world = World(
        seed=0,
        learners=[replace(site, name=f"l{number}") for number in range(sites)],
        steps=20 * INTERVAL,
        fragments=fragments,
        layout=layout,
        merge_ns=condition.fragment_merge_ns(layout),
        bits=condition.bits,
    )
    world.run()
    return world.syncer.tape


@pytest.mark.parametrize("steps_ahead", REAL_STAGES)
def test_near__has_the_stages_of_real_sites(steps_ahead: int) -> None:
    delay = mean_delay(tape_of(NEAR._replace(steps_ahead=steps_ahead), sites=2, fragments=12))
    assert delay._asdict() == pytest.approx(REAL_STAGES[steps_ahead], abs=0.3)


@pytest.mark.parametrize("fragments", [6, 12])
def test_far__charges_the_link_in_both_directions__as_for_a_fragment_of_8b(fragments: int) -> None:
    delay = mean_delay(tape_of(FAR, sites=2, fragments=fragments))
    fragment_steps = FAR.link_ns / FAR.fragments / FAR.step_ns
    assert (delay.upload, delay.download) == pytest.approx((fragment_steps, fragment_steps), rel=0.25)


@pytest.mark.slow
def test_far__is_the_rehearsal_of_8b_on_eight_sites() -> None:
    fleet = Fleet(FEWEST_CORES_8B, calibrated_costs())
    bands_ns = len(fleet.layout.fragments) * fleet.bands_ns(band_rows=4096)
    rehearsed = fleet.condition._replace(merge_ns=fleet.condition.merge_ns + bands_ns)
    assert tuple(FAR) == pytest.approx(tuple(rehearsed), rel=0.05)


@pytest.mark.parametrize(("condition", "fragments"), [(NEAR, 12), (FAR, 12)], ids=["near", "far"])
def test_healthy_links__miss_few_slots(condition: Condition, fragments: int) -> None:
    assert missed_share(tape_of(condition, sites=2, fragments=fragments)) <= 0.01


FAR_MISS = pytest.mark.xfail(strict=True, raises=AssertionError, reason="the delay is 5.6 (design-decisions.md)")


@pytest.mark.parametrize(
    ("condition", "steps_max"),
    [(NEAR, 2), (FAR, 6), pytest.param(FAR, 5, marks=FAR_MISS)],
    ids=["near", "far", "far-goal"],
)
def test_updates__are_prompt(condition: Condition, steps_max: int) -> None:
    assert mean_delay(tape_of(condition, sites=2, fragments=12)).steps <= steps_max
