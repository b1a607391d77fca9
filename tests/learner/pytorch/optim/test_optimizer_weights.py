"""Optimizers that write weights of their own into the model every few steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from atoll.errors import WasteError
from atoll.learner.pytorch.checks.optimizer_weights import LAST_STEP, OptimizerWeights


class Lookahead:
    """Keeps slow weights, in its own attributes or in the state of the optimizer that it wraps."""

    def __init__(self, optimizer: torch.optim.Optimizer, *, in_state: bool) -> None:
        self.optimizer = optimizer
        self.param_groups = optimizer.param_groups
        self.steps = 0
        [self.fast] = self.param_groups[0]["params"]
        self.slow = [[self.fast.detach().clone()]]
        if in_state:
            self.slow, optimizer.state[self.fast]["slow"] = [], self.slow[0][0]

    @torch.no_grad()
    def step(self) -> None:
        self.optimizer.step()
        self.steps += 1
        if self.steps % 5 == 0:
            slow = self.slow[0][0] if self.slow else self.optimizer.state[self.fast]["slow"]
            self.fast.copy_(slow.lerp_(self.fast, 0.5))


def train(make: Callable[[Any], Any], caplog: pytest.LogCaptureFixture) -> list[str]:
    torch.manual_seed(0)
    model = nn.Linear(16, 16, bias=False)
    optimizer = make(model.parameters())
    weights = OptimizerWeights([optimizer])
    for _ in range(LAST_STEP + 5):
        model.zero_grad()
        (model(torch.randn(8, 16)) - 1).square().mean().backward()
        optimizer.step()
        weights.after_step()
    return [record.getMessage() for record in caplog.records]


@pytest.mark.parametrize("in_state", [False, True])
def test_lookahead__stops_the_site(in_state: bool, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(WasteError, match="overwrites merged updates: it keeps weights of its own"):
        train(lambda p: Lookahead(torch.optim.SGD(p, lr=0.1), in_state=in_state), caplog)


class RemembersWeights(torch.optim.SGD):
    """Keeps the weights from before its step, and skips every fifth step, as after an overflow."""

    steps = 0

    def step(self) -> None:
        [parameter] = self.param_groups[0]["params"]
        self.state[parameter].setdefault("previous", torch.empty_like(parameter)).copy_(parameter.detach())
        self.steps += 1
        if self.steps % 5:
            super().step()


def test_an_update_of_the_run_before_a_skipped_step__raises_no_alarm() -> None:
    weight = nn.Parameter(torch.randn(8, 8))
    optimizer = RemembersWeights([weight], lr=0.1)
    watch = OptimizerWeights([optimizer])
    for _ in range(LAST_STEP):
        weight.grad = torch.randn(8, 8)
        optimizer.step()
        watch.after_step()
        weight.data.add_(0.1)
        watch.after_update()


def test_a_copy_that_equals_the_weights_after_a_skipped_step__raises_no_alarm(caplog) -> None:
    assert not train(lambda p: RemembersWeights(p, lr=0.1), caplog)


@pytest.mark.parametrize("kind", ["SGD", "AdamW", "Adadelta", "Adagrad", "Adamax", "ASGD", "NAdam", "Rprop", "RMSprop"])
def test_optimizers_of_torch__raise_no_alarm(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    options = {"momentum": 0.9} if kind in ("SGD", "RMSprop") else {}
    assert not train(lambda p: getattr(torch.optim, kind)(p, lr=0.01, **options), caplog)
