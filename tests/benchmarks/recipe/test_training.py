"""One training step, and the schedule."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.errors import DivergedError
from benchmarks.recipe.model import ByteModel, ModelConfig
from benchmarks.recipe.schedule import rate_factor
from benchmarks.recipe.training import make_optimizer, train_step

NANO = ModelConfig(layers=1, width=16, heads=2, hidden=24, context=16)


@pytest.mark.parametrize("poison", [math.nan, math.inf])
def test_train_step__bad_loss_stops_before_the_optimizer_steps(poison):
    model = ByteModel(NANO)
    with torch.no_grad():
        model.lm_head.weight[0, 0] = poison
    before = model.norm.weight.detach().clone()
    tokens = torch.zeros(1, 8, dtype=torch.int64)
    with pytest.raises(DivergedError, match=r"loss .* of l0 is not finite"):
        train_step(model, make_optimizer(model, lr=0.1, weight_decay=0.0), tokens, tokens, clip=1.0, who="l0")
    assert torch.equal(model.norm.weight, before)


def test_train_step__bad_gradient_stops_before_the_optimizer_steps():
    model = ByteModel(NANO)
    optimizer = make_optimizer(model, lr=0.1, weight_decay=0.0)
    before = model.norm.weight.detach().clone()
    model.lm_head.weight.register_hook(lambda grad: grad * math.inf)
    tokens = torch.zeros(1, 8, dtype=torch.int64)
    with pytest.raises(DivergedError, match="gradient norm"):
        train_step(model, optimizer, tokens, tokens, clip=1.0, who="l0")
    assert torch.equal(model.norm.weight, before)


def test_train_step__clips_the_gradient():
    model = ByteModel(NANO)
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    before = [p.detach().clone() for p in model.parameters()]
    tokens = torch.arange(8)[None]
    train_step(model, sgd, tokens, tokens, clip=0.01, who="l0")
    moved = sum((p - b).square().sum() for p, b in zip(model.parameters(), before, strict=True)).sqrt()
    assert moved.item() == pytest.approx(0.01, rel=1e-3)


def test_optimizer__decays_matrices_only():
    model = ByteModel(NANO)
    matrices, gains = make_optimizer(model, lr=0.1, weight_decay=0.3).param_groups
    assert (matrices["weight_decay"], gains["weight_decay"], matrices["betas"]) == (0.3, 0.0, (0.9, 0.95))
    assert all(p.dim() >= 2 for p in matrices["params"])
    assert all(p.dim() == 1 for p in gains["params"])
    assert len(matrices["params"]) + len(gains["params"]) == len(list(model.parameters()))


def test_rate__rises_to_the_peak_then_falls_to_a_tenth_and_is_never_zero():
    rates = [rate_factor(i / 100, warmup=0.1) for i in range(101)]
    assert rates[0] == pytest.approx(0.1)
    assert rates[10] == max(rates) == 1.0
    assert rates[55] == pytest.approx(0.55)
    assert rates[-1] == pytest.approx(0.1)
    assert rates[:11] == sorted(rates[:11])
    assert rates[10:] == sorted(rates[10:], reverse=True)


@settings(deadline=None, derandomize=True)
@given(st.floats(-1, 2), st.floats(0, 1))
def test_rate__is_between_a_tenth_and_one_everywhere(progress, warmup):
    assert 0.1 - 1e-12 <= rate_factor(progress, warmup=warmup) <= 1
