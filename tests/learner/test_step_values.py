"""Tokens, losses and metrics of a script, from its steps to its reports."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from atoll.errors import ConfigError
from atoll.learner.backend import DeviceScalar
from atoll.learner.step_values import StepMetrics
from tests.support.step_values import SCALAR, step_values


def test_report__has_the_newest_value_of_each_metric_once() -> None:
    metrics = StepMetrics(SCALAR)
    metrics.add({"a": 1.0, "b": torch.tensor(2, requires_grad=False)})
    metrics.add({"a": 3.0})
    assert dict(metrics.pop()) == {"a": 3.0, "b": 2.0}
    assert metrics.pop() == ()


def test_value__that_is_not_finite__is_left_out() -> None:
    metrics = StepMetrics(SCALAR)
    metrics.add({"a": math.nan, "b": torch.tensor(math.inf), "c": 1.0})
    assert metrics.pop() == (("c", 1.0),)


class Device:
    """Its values reach the host `lag` steps after they were computed."""

    def __init__(self, lag: int) -> None:
        self.lag = lag
        self.step = 0
        self.waits = set()

    def scalar(self, value: float) -> DeviceScalar:
        due = self.step + self.lag

        def get() -> float:
            if self.step < due:
                self.waits.add(self.step)
            return value

        return DeviceScalar(lambda: self.step >= due, get)


def test_value_on_a_gpu__is_read_beside_training() -> None:
    device = Device(lag=2)
    found = []
    metrics = StepMetrics(device.scalar)
    for device.step in range(5):
        metrics.add({"norm": device.step})
        found.append(dict(metrics.pop()).get("norm"))
    assert found == [None, None, 0, None, 2], "a copy in progress is not replaced, or none would ever end"
    assert not device.waits


def test_missing_loss__is_the_newest_one() -> None:
    values = step_values()
    reported = []
    for loss in (None, 3.0, None, 2.0, None):
        values.add_batch(4, loss)
        reported.append(values.end_step()[1])
    assert reported == [None, 3.0, 3.0, 2.0, 2.0]


def test_loss_on_a_gpu__is_reported_late__and_only_the_first_is_waited_for() -> None:
    device = Device(lag=2)
    values = step_values()
    found = []
    for device.step, loss in enumerate([9, 8, 7, math.inf, 5, 4]):
        values.add_batch(3, device.scalar(loss))
        found.append(values.end_step())
    assert found == [(3, loss) for loss in (9, 9, 9, 8, 7, math.inf)]
    assert device.waits == {0}


@given(st.lists(st.integers(0, 100), max_size=20), st.integers(0, 5))
def test_tokens_on_a_gpu__add_up__and_empty_batches_have_no_loss(counts: list[int], lag: int) -> None:
    counts = [50, *counts, *[100] * 20]
    device = Device(lag)
    values = step_values()
    found = []
    for device.step, count in enumerate(counts):
        values.add_batch(device.scalar(count), device.scalar(1.0 if count else math.nan))
        found.append(values.end_step())
    assert sum(tokens for tokens, _ in found) == sum(counts)
    assert all(loss == pytest.approx(1.0) for tokens, loss in found if tokens)
    assert device.waits <= {0}


def test_wrong_ones_in_a_later_step__are_left_out__with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    metrics = StepMetrics(SCALAR)
    with pytest.raises(ConfigError, match="must be a number"):
        metrics.add({"grad_norm": None}, first=True)
    for wrong in (None, "3", "4"):
        metrics.add({"grad_norm": wrong, "loss": 1.0}, first=False)
        assert metrics.pop() == ()
    assert len(caplog.messages) == 1
    assert "the metrics of such steps are left out" in caplog.messages[0]
