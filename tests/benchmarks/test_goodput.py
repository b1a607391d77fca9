"""Goodput agrees between the virtual world, the slot-by-slot model, the closed form and the published tables."""

from __future__ import annotations

import json
from dataclasses import replace
from math import gamma

import numpy as np
import pytest

from atoll.storage.tape.records import ClosedLine
from benchmarks.paper.goodput import compare, failures
from benchmarks.paper.goodput.command import main
from benchmarks.paper.goodput.crowd import Crowd, locked_goodput, run, with_quorum
from benchmarks.paper.goodput.failures import LAWS, YEAR_S, Failures, stalls
from benchmarks.paper.goodput.interval import means, student95
from benchmarks.paper.goodput.years import figures
from simulator.specs import MS, LearnerSpec
from simulator.world import World

UNEQUAL = (1.0,) * 4 + (1 / 1.18,) * 4
Said = pytest.CaptureFixture[str]


# ---------------------------------------------------------------- intervals


def test_intervals_hold_the_truth_in_95_of_100() -> None:
    chance = np.random.default_rng(0)
    found = [means(chance.normal(3.0, 2.0, (8, 1)))[0] for _ in range(4000)]
    held = np.mean([abs(mean.value - 3.0) <= mean.within for mean in found])
    assert held == pytest.approx(0.95, abs=0.01)


@pytest.mark.parametrize(("free", "table"), [(7, 2.365), (15, 2.131), (30, 2.042), (1000, 1.962)])
def test_students_t(free: int, table: float) -> None:
    assert student95(free) == pytest.approx(table, rel=0.01)


# ---------------------------------------------------------------- failures


@pytest.mark.parametrize("law", LAWS)
def test_laws_have_mean_1(law: str) -> None:
    assert LAWS[law](np.random.default_rng(0), 200_000).mean() == pytest.approx(1, abs=0.01)


def test_the_mean_of_the_weibull_law() -> None:
    assert pytest.approx(gamma(1 + 1 / failures.WEIBULL)) == failures.WEIBULL_MEAN


def test_what_happens_while_a_job_stands_still_costs_nothing_more() -> None:
    """With Poisson failures at rate r and restarts of d it works 1 / (1 + r*d) of the time."""
    chips = 600_000
    day_s = 86_400.0
    told = Failures(elastic=False, restart_s=60.0)
    found = [stalls(np.random.default_rng(i), told, chips, day_s) for i in range(40)]
    standing = np.mean([stall.length_s.sum() / day_s for stall in found])
    assert 1 - standing == pytest.approx(1 / (1 + 60.0 * chips / YEAR_S), abs=0.01)
    for stall in found:
        ends_s = stall.start_s + stall.length_s
        assert (stall.start_s[1:] >= ends_s[:-1]).all()
        assert ends_s[-1] <= day_s


def test_no_failure_no_stall() -> None:
    stall = stalls(np.random.default_rng(0), Failures(mtbi_s=1e15), 8, 86_400.0)
    assert (len(stall.start_s), stall.missing) == (0, 0.0)


# ---------------------------------------------------------------- slot by slot


@pytest.mark.slow
@pytest.mark.parametrize("quorum", [1, 8])
def test_a_crowd_goes_as_the_same_learners_in_a_virtual_world(quorum: int) -> None:
    """Its learners are simpler than the core's, its slots are the core's (test_goodput_slots)."""
    specs = [LearnerSpec(name=f"l{i}", step_ns=int(1000 * MS / v), jitter=0.173) for i, v in enumerate(UNEQUAL)]
    world = World(seed=1, learners=specs, steps=100, fragments=24, interval=24, quorum=quorum)
    world.run()
    # A learner's last step can span two slots, and is kept for the final round, which a crowd does not have.
    lines = [line for line in world.records(ClosedLine) if 15 < line.slot <= 98]
    pace = (len(lines) - 1) / ((lines[-1].now_ns - lines[0].now_ns) / 1e9)
    participation = np.mean([len(line.participants) / line.ready for line in lines])

    crowd = Crowd(speeds=UNEQUAL, variance=0.1)
    found = run(crowd, [with_quorum(replace(world.config), quorum, grace=True)], 100, seed=1)
    assert float(found.pace[0]) == pytest.approx(pace, abs=0.02)
    assert float(found.participation[0]) == pytest.approx(float(participation), abs=0.01)


def test_a_lock_waits_for_the_slowest() -> None:
    goodput, pace = locked_goodput(np.random.default_rng(0), Crowd(speeds=(1.0, 0.5), variance=0.0), 10, 1)
    assert (goodput, pace) == (0.75, 0.5)


@pytest.mark.slow
def test_the_closed_form_goes_as_slot_by_slot() -> None:
    """Pace under failures, for K = 2, 5 and 6 of 8 learners."""
    config = compare.Job(chips=1, learners=8).config()
    configs = [replace(config, quorum=k) for k in (2, 5, 6)]
    crowd = Crowd(speeds=(1.0,) * 8, variance=0.0, failures=Failures(), chips=2.4e6)
    slots = np.mean([run(crowd, configs, 400, seed=seed).pace for seed in range(2)], axis=0)
    for one, pace in zip(configs, slots, strict=True):
        chance = np.random.default_rng(0)
        closed = figures(chance, one, Failures(), chips=2.4e6, speeds=crowd.speeds, step_s=1.0, horizon_s=86_400.0)
        assert closed[2] == pytest.approx(float(pace), abs=0.04)


# ---------------------------------------------------------------- the published tables


def test_published_goodput__what_was_not_fitted_is_predicted() -> None:
    cells = [cell for cell in compare.cells(0, Failures()) if cell.predicted]
    assert len(cells) == 15
    assert sum(cell.near(cell.ours.value) for cell in cells) >= 14
    assert max(cell.ours.within for cell in cells) <= 0.3
    assert min(cell.uptime.value for cell in cells) > 99
    assert sum(cell.near(cell.formula) for cell in cells) == 14, "as benchmarks/paper/README.md says"
    assert sum(cell.near(cell.interpolated) for cell in cells) == 15
    by_chips = {chips: [cell.ours.value for cell in cells if cell.chips == chips] for chips in (150_000, 2_400_000)}
    assert all(values == sorted(values) for values in by_chips.values()), "more learners, more goodput"


# ---------------------------------------------------------------- the command


def test_command__a_job_and_what_waits(capsys: Said) -> None:
    assert main(["--chips", "2.4M", "--learners", "16", "--json"]) == 0
    runs = {run["name"]: run for run in json.loads(capsys.readouterr().out)["runs"]}
    goodput = [run["goodput"]["value"] for run in runs.values()]
    assert goodput == sorted(goodput, reverse=True)
    assert runs["decoupled, M=16"]["goodput"]["value"] == pytest.approx(88.6, abs=0.5)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--chips -5", "chips="),
        ("--chips 4 --learners 8", "chips=4 must be at least learners=8"),
        ("--chips many", "chips=\"many\" must be a number with a unit, like '1.3B'"),
        ("--learners 0", "learners=0 must be between 1 and 4096"),
        ("--learners 4 --quorum 5", "quorum=5 must be between 1 and learners=4"),
        ("--learners 4 --slow 5", "slow=5 must be between 0 and 4"),
        ("--slow-by -0.5", "slow_by=-0.5 must be"),
        ("--variance 1", "variance=1 must be"),
        ("--mtbi 0", 'mtbi="0" must be above 0'),
        ("--mtbi 3", "a unit is missing"),
        ("--law wild", "law='wild' is unknown"),
        ("--slice 0", "slice_chips=0 must be at least 1"),
        ("--days 1", "days=1 must be between 2 and"),
        ("--sweep colour", "sweep='colour' is unknown"),
        ("--down 2years", "down_s="),
    ],
)
def test_command__bad_input_is_one_line(words: str, message: str, capsys: Said) -> None:
    assert main(words.split()) == 2
    said = capsys.readouterr().err
    assert message in said
    assert said.count("\n") == 1
