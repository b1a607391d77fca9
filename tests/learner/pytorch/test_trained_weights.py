"""Only weights that training has produced count as a learner's last work (R41)."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy

import pytest
import torch
from torch import nn

from atoll.learner.pytorch.parallel.held_blocks import HeldBlocks
from atoll.learner.pytorch.trained_weights import TrainedWeights


class Script:
    def __init__(self) -> None:
        self.model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(9)), nn.BatchNorm1d(4), nn.Linear(4, 1))
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.weights = TrainedWeights(HeldBlocks(self.model), [self.optimizer])
        self.best = deepcopy(self.model.state_dict())
        self.train()
        self.weights.mark()

    def backward(self, factor: float = 1.0) -> None:
        (factor * self.model(torch.randn(8, 4)).square().mean()).backward()

    def train(self, factor: float = 1.0) -> None:
        self.backward(factor)
        self.optimizer.step()

    def load_best(self, *, assign: bool = False) -> None:
        self.model.load_state_dict(self.best, assign=assign)

    def average(self) -> None:
        for name, parameter in self.model.named_parameters():
            parameter.data.lerp_(self.best[name], 0.5)

    def evaluate_best(self) -> None:
        trained = deepcopy(self.model.state_dict())
        self.load_best()
        self.model.load_state_dict(trained)


ENDS: dict[str, tuple[Callable[[Script], object], bool]] = {
    "nothing": (lambda script: None, True),
    "accumulates gradients": (Script.backward, True),
    "breaks before learner.step": (Script.train, True),
    "undoes a swap": (Script.evaluate_best, True),
    "loads a checkpoint": (Script.load_best, False),
    "assigns a checkpoint": (lambda script: script.load_best(assign=True), False),
    "averages through .data": (Script.average, False),
    "steps, and loads": (lambda script: (script.train(), script.load_best()), False),
    "loads, and steps": (lambda script: (script.load_best(), script.train()), False),
    "trains on alone": (lambda script: (script.train(), script.train()), False),
    "diverges": (lambda script: script.train(float("nan")), False),
    "resets its head": (lambda script: script.model[-1].reset_parameters(), False),
    "removes its head": (lambda script: script.model.pop(-1), False),
    "casts its model": (lambda script: script.model.bfloat16(), False),
    "frees its model": (lambda script: script.model.to("meta"), False),
}


@pytest.mark.parametrize("end", ENDS)
def test_after_the_last_step__only_training_is_work(end: str) -> None:
    change, is_trained = ENDS[end]
    script = Script()
    change(script)
    assert script.weights.are_in_model() == is_trained
