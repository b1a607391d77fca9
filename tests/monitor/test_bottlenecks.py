"""The status names the real limit of a learner, and shows how much each one counts."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from atoll.monitor.analysis.bottlenecks import bottlenecks
from atoll.monitor.analysis.diagnostics import findings
from atoll.monitor.analysis.finding import Severity
from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.page_data import page_data
from atoll.monitor.display.run_end import closing_lines
from atoll.monitor.view.run_view import RunView
from atoll.storage.tape.records import MemberLine, ReportLine, SlotLine
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World
from tests.support.views import fold
from tests.support.world_tapes import equal, tape_of, world

NEED = 400_000 / 2.4
"""Bytes per second of a learner that takes part in every merge."""


@pytest.mark.parametrize(
    ("weak", "cause"),
    [
        ({"up_bytes_per_s": NEED / 50}, "a slow link"),
        ({"up_bytes_per_s": NEED / 50, "step_ns": 400 * MS}, "a slow link"),
        ({"up_bytes_per_s": NEED / 500}, "a slow link"),
        ({"down_bytes_per_s": NEED / 4}, "late updates"),
        ({"step_ns": 4 * S}, "slow steps"),
    ],
)
def test_the_limit_is_named__during_and_after_the_run(weak: dict[str, Any], cause: str) -> None:
    tape = tape_of(world([*equal(1), LearnerSpec(name="weak", **weak)], interval=24, steps=480))
    for view in (fold(tape[: len(tape) * 3 // 4]), fold(tape)):
        page = page_data(view)
        assert page["level"] != "good"
        assert [text.startswith("weak took part") and cause in text for text in page["problems"]] == [True]
    assert any(cause in line for line in closing_lines(Path("run"), summarise(view), view))


def alarms_with_pauses(at_ns: int, *pauses_s: int) -> set[str]:
    """Return every problem that the status shows at any time, if equal sites pause once for these times."""
    run = World(seed=3, learners=equal(len(pauses_s)), fragments=4, interval=8, steps=400)
    run.run_until(lambda: sum(agent.learner is not None for agent in run.agents.values()) == len(pauses_s), limit_s=5)
    for name, pause_s in zip(run.agents, pauses_s, strict=True):
        run.at(run.clock.now_ns + at_ns, partial(run.hang, name, pause_s * S))
    run.run()
    view = RunView()
    alarms = set()
    for line in tape_of(run):
        view.feed(line)
        if isinstance(line, SlotLine | MemberLine | ReportLine):
            alarms.update(finding.text for finding in findings(view) if finding.severity > Severity.NOTE)
    return alarms


@pytest.mark.parametrize("at_ns", [0, 150 * MS], ids=["before the first step", "after it"])
@pytest.mark.parametrize("pauses_s", [(0, 4), (0, 8), (10, 18), (7, 12, 30)], ids=str)
def test_a_slow_first_validation__raises_no_alarm(at_ns: int, pauses_s: tuple[int, ...]) -> None:
    assert alarms_with_pauses(at_ns, *pauses_s) == set()


@pytest.mark.parametrize("at_ns", [250 * MS, 10 * S])
def test_a_later_validation__is_not_taken_for_slow_steps(at_ns: int) -> None:
    alarms = alarms_with_pauses(at_ns, 0, 4)
    assert any("shorter pauses" in text for text in alarms)
    assert not any("GPUs" in text for text in alarms)


def test_a_site_that_never_makes_its_first_step__is_reported() -> None:
    run = World(seed=3, learners=equal(2, step_ns=2 * S), fragments=4, interval=8, steps=400)
    run.run_until(lambda: "l1" in run.agents and run.agents["l1"].learner is not None, limit_s=5)
    run.hang("l1", 3600 * S)
    run.run_until(lambda: run.clock.now_ns > 700 * S, limit_s=800)
    assert any("l1 is connected, but has not trained" in finding.text for finding in findings(fold(tape_of(run))))


def test_steps_that_outrun_the_syncer__are_not_blamed_on_the_link() -> None:
    view = fold(tape_of(world(equal(2, step_ns=MS // 3), fragments=1, interval=24, steps=2400, merge_ns=10 * MS)))
    assert {each.cause for each in bottlenecks(view)} == {"very short steps"}


def test_a_slow_learner_on_a_fast_link__is_no_problem__but_counts_less() -> None:
    view = fold(tape_of(world([*equal(1), LearnerSpec(name="slow", step_ns=400 * MS)], interval=24, steps=480)))
    _, slow = status(view).learners
    assert (slow.token_share, slow.weight_share, slow.merge_steps) == pytest.approx((1 / 5, 1 / 5, 6), rel=0.1)
    assert page_data(view)["level"] == "good"


def test_an_earlier_refusal__does_not_hide_a_slow_link() -> None:
    view = fold(tape_of(world([*equal(1), LearnerSpec(name="weak", up_bytes_per_s=NEED / 50)], interval=24, steps=480)))
    for session in view.sessions.values():
        session.outcomes.refused_count = 1
    assert [each.cause for each in bottlenecks(view)] == ["a slow link"]
