"""The status names the real limit of a learner, and shows how much each one counts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from atoll.monitor.analysis.bottlenecks import bottlenecks
from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.page_data import page_data
from atoll.monitor.display.run_end import closing_lines
from simulator.specs import MS, LearnerSpec, S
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
