"""The merged model decays as the script's would by itself, whatever the fleet does (R44)."""

from __future__ import annotations

from collections.abc import Callable
from math import log

import numpy as np
import pytest
import torch
from torch import nn

from atoll.learner.pytorch.names import specs_of
from atoll.learner.pytorch.optim.decay import DecayReader
from atoll.method import weight_decay
from atoll.method.weight_decay import StepDecay
from atoll.tensors.layout import make_layout
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World
from tests.support.reference.tensor_models import ModelBody, TensorMerger

STEPS = 480
LR = 0.01
DECAYS = (0.2, 0.1, 0.0)


def build() -> nn.Module:
    return nn.ParameterList(torch.randn(3, 64, 128, generator=torch.Generator().manual_seed(0)).clone().unbind())


class Noisy(ModelBody):
    """AdamW on gradients that are pure noise, so that only decay changes the part along the first weights."""

    def __init__(self, world: World, _: object) -> None:
        super().__init__(build(), world.layout, "bf16")
        groups = [{"params": [p], "weight_decay": x} for p, x in zip(self.model.parameters(), DECAYS, strict=True)]
        self._optimizer = torch.optim.AdamW(groups, LR, fused=True)
        self._reader = DecayReader([self._optimizer], self.model.named_parameters())

    def step(self, tokens: int) -> StepDecay:
        for parameter in self.model.parameters():
            parameter.grad = torch.randn_like(parameter)
        self._optimizer.step()
        return self._reader.take()


def exponents(steps_ms: list[int], fault: Callable[[World], None] = lambda _: None, **settings: object) -> list[float]:
    """Return the weight decay with which the script alone would have shrunk each tensor as much as this run."""
    torch.manual_seed(1)
    world = World(
        seed=0,
        learners=[LearnerSpec(name=f"l{i}", step_ns=each * MS) for i, each in enumerate(steps_ms)],
        steps=STEPS,
        fragments=3,
        interval=24,
        layout=make_layout(specs_of(build()), 3),
        make_body=Noisy,
        make_merger=lambda world: TensorMerger(world.config, world.layout),
        **settings,
    )
    world.at(25 * S, lambda: fault(world))
    world.run()
    pairs = zip(world.sessions[0].body.model.state_dict().values(), build().state_dict().values(), strict=True)
    return [-log((last * first).sum() / first.square().sum()) / (STEPS * LR) for last, first in pairs]


@pytest.mark.parametrize(
    "run",
    [
        pytest.param({"steps_ms": [100]}, id="one learner"),
        pytest.param({"steps_ms": [100] * 8}, id="eight learners", marks=pytest.mark.slow),
        pytest.param({"steps_ms": [100, 100, 200, 400]}, id="unequal speeds"),
        pytest.param({"bits": 2}, id="quantized"),
        pytest.param({"fault": lambda world: world.syncer.die(S)}, id="takeover"),
        pytest.param({"fault": lambda world: world.syncer.die(8 * S)}, id="outage", marks=pytest.mark.slow),
        pytest.param({"fault": lambda world: world.crash("l1", back_after_ns=S)}, id="kill", marks=pytest.mark.slow),
        pytest.param({"fault": lambda world: world.agents["l1"].learner.terminate()}, id="preemption"),
    ],
)
def test_each_group__decays_once(run: dict) -> None:
    assert exponents(**{"steps_ms": [100] * 3} | run) == pytest.approx(DECAYS, abs=0.015)


def test_undeclared_decay__is_multiplied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DecayReader, "take", lambda _: {})
    assert exponents([100] * 3)[1] > 1.5 * DECAYS[1]


@pytest.mark.parametrize("shares", [[0.1], [0.1] * 3, [0.1, -0.1], [0.1, 1.1], [0.1, np.nan], [np.inf, 0.1]])
def test_anything_but_one_share_per_parameter__is_invalid(shares: list[float]) -> None:
    assert not weight_decay.is_valid(np.float32(shares).tobytes(), 2)


def test_a_later_capture__claims_only_the_decay_that_it_adds() -> None:
    whole, sent = (weight_decay.encode(-np.log([kept, 1.0])) for kept in (0.7, 0.9))
    assert weight_decay.decode(weight_decay.subtract(whole, sent)) == pytest.approx([0.2, 0])
    assert weight_decay.subtract(whole, b"") == whole
