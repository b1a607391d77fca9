"""Weights and outer rates of a merge (R17)."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.common.limits import COUNT_MAX
from atoll.method.outer_step import AUTO_RATE, OuterRates, outer_rates
from atoll.method.rules import MERGE_RULES
from atoll.method.weighting import Absent, Work, weigh

LATE = 50.0
STRONG = Work(24, 2400, 1.0)


@pytest.mark.parametrize(
    ("other", "ratio"),
    [
        pytest.param(Work(24, 600, 1.0), 1 / 4, id="a quarter of the batch"),
        pytest.param(Work(6, 600, 1.0), 1 / 4, id="a quarter of the speed"),
        pytest.param(Work(96, 600, 1.0), 1 / 4, id="tiny, quick steps"),
        pytest.param(Work(96, 9600, 4.0), 1, id="merged every fourth round"),
        pytest.param(Work(1440, 144_000, 60.0), 1 / 100, id="back after 60 rounds"),
        pytest.param(Work(24, 500 * 2400, 1.0), 500, id="a far larger batch"),
    ],
)
def test_weight__beside_a_strong_learner(other: Work, ratio: float) -> None:
    strong, weight = weigh([STRONG, other], []).weights
    assert weight / strong == pytest.approx(ratio)


def test_private_data__has_its_own_weight_on_any_machine() -> None:
    assert weigh([Work(24, 2400, 1.0, 1.0), Work(6, 60, 1.0, 3.0)], []).weights == [1, 3]


def test_weak_learners__neither_shorten_the_step_when_absent__nor_take_one_alone() -> None:
    weak = Work(24, 2400, 4.0)
    assert weigh([STRONG], [Absent(weak, 2.0)] * 3).scale > 0.98
    assert weigh([weak], [Absent(STRONG, 2.0)]).scale < 0.02


@pytest.mark.parametrize("norm", [0.25, 0.5, 1.0])
def test_slow_learners__do_not_shorten_the_step(norm: float) -> None:
    weights, scale = weigh([STRONG, *[Work(6, 600, 1.0, norm=norm)] * 3], [])
    assert scale * (weights[0] + 3 * weights[1] * norm) / sum(weights) == pytest.approx(STRONG.norm)


def test_a_long_delta__stretches_no_merge_of_equal_steps() -> None:
    assert weigh([STRONG._replace(norm=1.4), STRONG], []).scale == 1


@given(st.integers(1, 32))
def test_equal_learners_that_take_turns__make_one_step_together(count: int) -> None:
    work = Work(24 * count, 2400 * count, count)
    absent = [Absent(work, waited + 1) for waited in range(1, count)]
    assert weigh([work], absent).scale == pytest.approx(1 / count)


def test_momentum__warms_up__grows_with_the_fleet__and_yields_to_a_setting() -> None:
    cases = ((1, 0.0), (1, 4.0), (1, LATE), (16, LATE), (1000, LATE))
    rule = MERGE_RULES["orthogonalize"]
    assert [rule.schedule(*each, 0.5)[1] for each in cases] == pytest.approx([0, 0.275, 0.55, 0.775, 0.8])
    assert outer_rates(rule, OuterRates(AUTO_RATE, 0.0), 16, LATE, 0.5, 1.0)[:2] == (0.6, 0.0)


COUNTS = st.integers(1, COUNT_MAX)
ROUNDS = st.floats(1, 1e12)
WORKS = st.builds(Work, COUNTS, COUNTS, ROUNDS, st.just(0.0), st.floats(0, 1e38))


@given(
    st.lists(WORKS, min_size=1, max_size=4),
    st.lists(st.builds(Absent, WORKS, ROUNDS), max_size=3),
)
def test_any_counts_that_the_wire_allows__give_a_bounded_step(present: list[Work], absent: list[Absent]) -> None:
    weights, scale = weigh(present, absent)
    assert all(0 < weight < math.inf for weight in weights)
    assert 0 <= scale <= 4.001
