"""Which calls of `step` are a step, and with which tokens and loss; and the state of the optimizer."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest
import torch
from torch import nn

from atoll.errors import ConfigError
from atoll.learner.pytorch.optim.optimizers import ACCUMULATION_MAX, OptimizerState, OptimizerSteps
from atoll.protocol.config import RunConfig
from tests.support.step_values import step_values


class Steps:
    """Combines the two parts as `Learner.step` does."""

    def __init__(self, optimizers: list) -> None:
        self.steps = OptimizerSteps(optimizers)
        self.values = step_values()

    def add(self, tokens: int, loss: float | None, skipped: bool) -> tuple[int, float | None] | None:
        self.values.add_batch(tokens, loss)
        return self.values.end_step() if self.steps.ends_step(skipped=skipped) else None


def make() -> tuple[torch.optim.Optimizer, Steps, nn.Module]:
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return optimizer, Steps([optimizer]), model


def test_batches_are_summed_up_until_the_optimizer_steps() -> None:
    optimizer, steps, model = make()
    found = []
    for batch in range(6):
        model(torch.ones(2)).sum().backward()
        if batch % 3 == 2:
            optimizer.step()
        found.append(steps.add(10 * (batch + 1), float(batch), skipped=False))
    assert found == [
        None,
        None,
        (60, pytest.approx((0 * 10 + 1 * 20 + 2 * 30) / 60)),
        None,
        None,
        (150, pytest.approx(62 / 15)),
    ]


def test_wrapped_optimizers_are_watched_too() -> None:
    class Wrapper:
        def __init__(self, optimizer: torch.optim.Optimizer) -> None:
            self.optimizer = optimizer

    optimizer, _, model = make()
    steps = Steps([Wrapper(optimizer)])
    model(torch.ones(2)).sum().backward()
    assert steps.add(1, None, skipped=False) is None
    optimizer.step()
    assert steps.add(1, None, skipped=False) == (2, None)


class Sharpness(torch.optim.Optimizer):
    """Like SAM: the script calls other methods than `step`, and they step the optimizer inside."""

    def __init__(self, base: torch.optim.Optimizer) -> None:
        super().__init__(base.param_groups, {})
        self.base_optimizer = base


class Uninitialized(torch.optim.Optimizer):
    """Like many versions of Lookahead, it skips the constructor, and so has no hooks."""

    def __init__(self, base: torch.optim.Optimizer) -> None:
        self.param_groups = base.param_groups
        self.base_optimizer = base


@pytest.mark.parametrize("wrapper", [Sharpness, Uninitialized])
def test_steps_of_an_optimizer_inside_another__count(wrapper: type) -> None:
    optimizer, _, model = make()
    steps = Steps([wrapper(optimizer)])
    for _ in range(2):
        model(torch.ones(2)).sum().backward()
        assert steps.add(1, None, skipped=False) is None
        optimizer.step()
        assert steps.add(1, None, skipped=False) == (2, None)


def test_without_gradients_or_hooks__each_call_is_a_step() -> None:
    _, steps, _ = make()
    assert [steps.add(5, 1.0, skipped=False) for _ in range(3)] == [(5, 1.0)] * 3
    assert Steps([object()]).add(5, None, skipped=False) == (5, None)


def test_an_optimizer_that_was_replaced__is_noticed(caplog: pytest.LogCaptureFixture) -> None:
    optimizer, steps, model = make()
    model(torch.ones(2)).sum().backward()  # the new optimizer has the same parameters, with gradients
    optimizer.step()
    assert steps.add(1, None, skipped=False) == (1, None)
    with caplog.at_level(logging.WARNING):
        found = [steps.add(1, None, skipped=False) for _ in range(ACCUMULATION_MAX + 2)]
    assert [each for each in found if each] == [(ACCUMULATION_MAX, None), (1, None), (1, None)]
    assert "has not stepped in 256 calls" in caplog.text


def test_a_skipped_step__ends_the_accumulation() -> None:
    _, steps, model = make()
    model(torch.ones(2)).sum().backward()
    assert steps.add(4, 1.0, skipped=False) is None
    assert steps.add(4, 1.0, skipped=True) == (8, 1.0)


class Learner(OptimizerState):
    """A learner with AdamW and a parameter that gets no gradient."""

    def __init__(self, name: str) -> None:
        self._model = nn.ModuleDict({"used": nn.Linear(2, 1), "unused": nn.Linear(2, 1)})
        self.optimizer = torch.optim.AdamW(self._model.parameters(), lr=0.1)
        super().__init__(
            self._model, OptimizerSteps([self.optimizer]), name, RunConfig(run_id="r", fragments=1, interval=1)
        )

    def train(self) -> None:
        self._model["used"](torch.ones(2)).sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


def test_optimizer_state__is_saved_and_loaded__and_counts_no_step(tmp_path: Path, caplog) -> None:
    old = Learner("a")
    new = Learner("a")
    other = Learner("b")
    for _ in range(3):
        old.train()
    torch.save(old.state_dict(), tmp_path / "a.pt")
    new.load_state_dict(torch.load(tmp_path / "a.pt"))
    assert not caplog.text
    weight = "used.weight"
    assert new.state_dict()["optimizer"]["state"][weight]["step"] == 3
    new._model["used"](torch.ones(2)).sum().backward()
    assert not new._optimizer_steps.ends_step(), "its first batch waits for the optimizer"
    other.load_state_dict(torch.load(tmp_path / "a.pt"))
    assert "that of learner a; save" in caplog.text
    (fresh := Learner("a")).load_state_dict(old.state_dict() | {"run": "earlier"})
    assert not fresh.optimizer.state
    with pytest.raises(ConfigError, match="no state of a learner"):
        other.load_state_dict(other.optimizer.state_dict())
