"""The decay that Atoll reads from an optimizer is the one that its step applies."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from atoll.learner.pytorch.optim.decay import DecayReader, warn_of_unknown_decay
from atoll.learner.pytorch.optim.hyperparameters import Hyperparameters


def watched(kind, dtype: torch.dtype = torch.float32, factor: float = 1.0):
    """Return a matrix of ones with a gradient of zero, its optimizer, and a reader."""
    weight = torch.ones(2, 2, dtype=dtype, requires_grad=True)
    weight.grad = torch.zeros_like(weight)
    optimizer = kind([weight], lr=0.1, weight_decay=0.2)
    Hyperparameters([optimizer]).follow(factor)
    return weight, optimizer, DecayReader([optimizer], [("w", weight)])


class OwnAdamW(torch.optim.AdamW):
    def step(self) -> None:
        super().step()


class Declared(OwnAdamW):
    decoupled_weight_decay = True


DECOUPLED = [torch.optim.AdamW, torch.optim.Muon, torch.optim.Adafactor]


@pytest.mark.parametrize("kind", [*DECOUPLED, Declared, partial(torch.optim.NAdam, decoupled_weight_decay=True)])
def test_decoupled_decay__follows_the_schedule_and_the_runs_factor(kind) -> None:
    weight, optimizer, reader = watched(kind, factor=2.0)
    for lr in (0.1, 0.03):
        optimizer.param_groups[0]["lr"] = lr
        before = weight[0, 0].item()
        optimizer.step()
        assert reader.take(2.0) == {"w": pytest.approx(1 - weight[0, 0].item() / before, rel=1e-4)}
        assert not reader.take()


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam, torch.optim.RMSprop, torch.optim.NAdam])
def test_coupled_l2__is_left_alone(kind, caplog) -> None:
    _, optimizer, reader = watched(kind)
    optimizer.step()
    warn_of_unknown_decay([optimizer])
    assert not reader.take()
    assert not caplog.text


def test_parameters_without_a_gradient_or_in_bf16__report_nothing() -> None:
    for dtype in (torch.float32, torch.bfloat16):
        weight, optimizer, reader = watched(torch.optim.AdamW, dtype)
        weight.grad = None if dtype == torch.float32 else weight.grad
        optimizer.step()
        assert not reader.take()


def test_a_scripts_own_optimizer__counts_once_it_is_declared(caplog) -> None:
    _, optimizer, reader = watched(OwnAdamW)
    warn_of_unknown_decay([optimizer])
    optimizer.step()
    assert not reader.take()
    assert "decoupled_weight_decay" in caplog.text
    optimizer.decoupled_weight_decay = True
    optimizer.step()
    assert reader.take() == {"w": pytest.approx(0.02)}


@pytest.mark.slow
def test_adafactor_as_the_trainer_makes_it__is_read() -> None:
    kind = pytest.importorskip("transformers.optimization").Adafactor
    weight, optimizer, reader = watched(partial(kind, scale_parameter=False, relative_step=False))
    optimizer.step()
    assert reader.take() == {"w": pytest.approx(1 - weight[0, 0].item(), rel=1e-4)}


def test_learning_rate_in_a_cpu_tensor__is_read() -> None:
    _, optimizer, reader = watched(torch.optim.AdamW)
    optimizer.param_groups[0]["lr"] = torch.tensor(0.5)
    optimizer.step()
    assert reader.take() == {"w": pytest.approx(0.1)}
