"""The share of its unmerged work that a learner keeps."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.method.late_work import kept_share

ROUND_STEPS = st.floats(1e-3, 1e6)


@given(st.integers(0, 10**12), ROUND_STEPS)
def test_share__is_between_three_quarters_and_all(unmerged_steps: int, round_steps: float) -> None:
    assert 0.75 <= kept_share(unmerged_steps, round_steps) <= 1


@given(st.integers(0, 1), ROUND_STEPS)
def test_an_instant_update__keeps_all(unmerged_steps: int, round_steps: float) -> None:
    assert kept_share(unmerged_steps, round_steps) == 1


@given(st.integers(0, 10**5))
def test_share__has_no_jump(unmerged_steps: int) -> None:
    assert kept_share(unmerged_steps + 1, 1000) == pytest.approx(kept_share(unmerged_steps, 1000), abs=0.003)


@pytest.mark.parametrize(("late_rounds", "share"), [(0.04, 0.97), (0.2, 0.8), (1.2, 0.77), (4, 0.88), (40, 1)])
def test_share__follows_the_documented_curve(late_rounds: float, share: float) -> None:
    assert kept_share(1 + round(100 * late_rounds), 100) == pytest.approx(share, abs=0.01)
