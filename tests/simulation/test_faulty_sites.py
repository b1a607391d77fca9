"""A learner that disagrees is named, excluded where that is safe, and taken back (R42)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from atoll.monitor.analysis.status import status
from atoll.monitor.display.page_data import page_data
from atoll.storage.tape.records import (
    MemberLine,
    Record,
    ReportLine,
    SessionEndLine,
    SimilarityLine,
    SlotLine,
)
from atoll.tensors.sketches import SKETCH_VALUES
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.faults import FaultWorld
from tests.simulation.helpers import equal
from tests.simulation.plan import CHANGES, Fault, Plan
from tests.simulation.random_plans import FAULTY_SEEDS, draw
from tests.simulation.search import run_plan
from tests.support.row_positions import read_count
from tests.support.views import fold
from tests.support.world_tapes import tape_of

ROUND_NS = 800 * MS
SETTINGS = {"fragments": 2, "interval": 8, "steps": 160}


def disagrees(name: str = "l3", rounds: int = 1000) -> Fault:
    return Fault(kind="disagrees", learner=name, at_ns=0, for_ns=rounds * ROUND_NS)


def run(learners: list[LearnerSpec], *faults: Fault, dataset_rows: int = 0, **settings: Any) -> FaultWorld:
    plan = Plan(seed=1, settings=SETTINGS | settings, learners=tuple(learners), faults=faults)
    return run_plan(replace(plan, dataset_rows=dataset_rows))


def merged_rounds(world: FaultWorld, name: str) -> set[int]:
    slots = [line for line in world.records(SlotLine) if any(each.id.session.name == name for each in line.merged)]
    return {line.slot // 2 for line in slots}


def named(world: FaultWorld) -> set[str]:
    return {line.session.name for line in world.records(SimilarityLine) if line.fault == "direction"}


def test_it_is_excluded_after_three_rounds__and_taken_back_when_it_recovers() -> None:
    world = run(equal(4), disagrees(rounds=8))
    assert set(range(1, 20)) - merged_rounds(world, "l3") == set(range(3, 10))
    bad, good = [text for text in world.syncer.notices if "learner l3" in text and "other sites" in text]
    assert "is not merged until it agrees again" in bad
    assert "check its data, labels, tokenizer" in bad
    assert "in line with the other sites again" in good


def test_after_a_relapse__it_must_agree_twice_as_long() -> None:
    world = run(equal(4), disagrees(rounds=5), replace(disagrees(rounds=5), at_ns=10 * ROUND_NS), steps=240)
    states = [line for line in world.records(MemberLine) if "excluded" in (line.before, line.state)]
    _, first, _, second = (round(line.now_ns / ROUND_NS) for line in states)
    assert second - first > 11, "10 rounds between the faults, and up to 3 more"


def test_it_shows_in_status_and_dashboard() -> None:
    tape = tape_of(run(equal(4), disagrees()))
    view = fold(tape[: len(tape) // 2])
    now = status(view)
    page = page_data(view)
    assert [row.state for row in now.learners] == ["ready"] * 3 + ["excluded"]
    assert [round(row.similarity, 1) for row in now.learners] == [0.5, 0.5, 0.5, 0.0]
    [warning] = now.warnings
    assert warning.startswith("learner l3 disagrees with the other sites")
    assert page["verdict"].startswith("3 of 4 learners take part: l3 has been excluded")


@pytest.mark.parametrize(
    "fault",
    [
        Fault(kind="crash", learner="l3", at_ns=6 * S, for_ns=S),
        Fault(kind="cut control", learner="l3", at_ns=6 * S, for_ns=S),
        Fault(kind="syncer dies", at_ns=6 * S, for_ns=S),
    ],
    ids=lambda fault: fault.kind,
)
def test_no_restart_ends_an_exclusion(fault: Fault) -> None:
    assert max(merged_rounds(run(equal(4), disagrees(), fault), "l3")) <= 3


def test_its_loss__is_not_part_of_the_runs() -> None:
    def wrong(line: Record) -> Record:
        mine = isinstance(line, ReportLine | SessionEndLine) and line.session.name == "l3"
        return replace(line, loss_sum=9 * line.loss_sum) if mine else line

    world = run(equal(4), disagrees())
    assert status(fold(list(map(wrong, tape_of(world))))).loss == pytest.approx(1)
    assert "are lost; it was excluded, because" in world.syncer.notices[-1]


def test_an_operator_turns_exclusion_off() -> None:
    off = Fault(kind="set", at_ns=10 * ROUND_NS, factor=list(CHANGES).index("no exclusion") + 1)
    world = run(equal(4), disagrees(), off)
    assert merged_rounds(world, "l3") >= set(range(11, 20))
    assert "may harm the model" in [text for text in world.syncer.notices if "l3 disagrees" in text][-1]


@pytest.mark.parametrize(
    ("learners", "settings"),
    [
        pytest.param(equal(4), {"mode": "streaming"}, id="a lock mode"),
        pytest.param([*equal(3), LearnerSpec(name="l3", tokens=4000)], {"quorum": 4}, id="most of the tokens"),
    ],
)
def test_it_is_only_named__with(learners: list[LearnerSpec], settings: dict[str, Any]) -> None:
    world = run(learners, disagrees(), **settings)
    assert named(world) == {"l3"}
    assert not world.checkers.exclusion.ever


@pytest.mark.parametrize(("data", "names"), [("private", set()), ("uneven", {"l3"})])
def test_a_site_that_may_read_other_text__is_not_excluded(data: str, names: set[str]) -> None:
    world = run(equal(4, **{data: True}), disagrees())
    assert named(world) == names
    assert not world.checkers.exclusion.ever


def test_nobody_is_judged__if_the_others_do_not_agree_or_are_one_site() -> None:
    assert not named(run(equal(4), *(disagrees(f"l{i}") for i in range(3))))
    crowd = [LearnerSpec(name=f"l{i}@crowd") for i in range(5)]
    assert not named(run([*crowd, LearnerSpec(name="l3")], disagrees()))


def test_a_site_with_most_of_the_tokens__loses_none_of_its_learners() -> None:
    crowd = [LearnerSpec(name=f"l{i}@crowd") for i in range(5)]
    world = run([*crowd, *equal(2)], *(disagrees(spec.name) for spec in crowd))
    assert named(world) == {spec.name for spec in crowd}
    assert not world.checkers.exclusion.ever


def test_two_sites_with_opposed_deltas__are_not_blamed(monkeypatch) -> None:
    """At a minimum, the gradients of two halves of a data set cancel."""
    directions = {name: np.full(SKETCH_VALUES, sign, np.float32).tobytes() for name, sign in (("l0", 1), ("l1", -1))}
    monkeypatch.setattr(FaultWorld, "sketch_of", lambda _, key: directions[key.session.name])
    world = run([LearnerSpec(name="l0", tokens=3000), LearnerSpec(name="l1")], quorum=2)
    assert not named(world)


@pytest.mark.parametrize("apply", ["rebase", "overwrite"])
def test_the_others_train_the_whole_budget(apply: str) -> None:
    world = run(equal(4), disagrees(), steps=0, tokens=600_000, apply=apply)
    spent = {line.session.name: line.budget_tokens for line in world.records(SessionEndLine)}
    assert spent.pop("l3") <= 32_000
    assert sum(spent.values()) >= 568_000


def test_the_others_read_every_row_of_an_epoch() -> None:
    world = run(equal(4, batches=600), disagrees(), dataset_rows=2400, steps=0, epochs=1)
    steps = {line.session.name: line.steps for line in world.records(SessionEndLine)}
    [excluded] = [line for line in world.records(MemberLine) if line.state == "excluded"]
    assert sum(steps.values()) - steps["l3"] >= 600 - excluded.now_ns // (100 * MS)
    assert read_count(world.syncer.core._ctx.data) <= 4 * (sum(steps.values()) - steps["l3"] + 32)


@pytest.mark.slow
def test_random_runs_with_faulty_learners() -> None:
    worlds = [run_plan(draw(seed)) for seed in FAULTY_SEEDS[:6]]
    assert any(world.checkers.exclusion.ever for world in worlds)


def test_after_a_short_exclusion__only_its_rows_repeat__and_that_is_reported() -> None:
    world = run(equal(4), disagrees(rounds=4), dataset_rows=4000)
    excluded, readmitted = (line for line in world.records(MemberLine) if "excluded" in (line.before, line.state))
    refused_rows = 4 * (readmitted.now_ns - excluded.now_ns) / (100 * MS)
    times = world.checkers.rows.times
    repeats = times.total() - len(times)
    assert repeats == pytest.approx(refused_rows, abs=4 * SETTINGS["interval"])
    [problem] = fold(tape_of(world)).alerts.problems
    assert problem.cause.startswith(f"about {round(repeats, -2)} samples may repeat")
