"""The run's factor on the learning rate never undoes a change that the script makes."""

from __future__ import annotations

import pytest
import torch

from atoll.learner.pytorch.optim.hyperparameters import Hyperparameters

pytestmark = pytest.mark.parametrize("factor", [1.0, 2.0])


def scaled(factor: float) -> tuple[torch.optim.Optimizer, dict]:
    """Return an optimizer whose step lowers its weight by the rate, and its parameter group."""
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    optimizer = torch.optim.AdamW([weight], lr=1e-3, weight_decay=0)
    Hyperparameters([optimizer]).follow(factor)
    return optimizer, optimizer.param_groups[0]


@pytest.mark.parametrize("by_keyword", [False, True])
@pytest.mark.parametrize("change", [lambda _: 1e-4, lambda _: 2e-3, lambda rate: rate / 10])
def test_change_in_a_closure__stays__and_gets_the_factor_once(factor: float, change, by_keyword: bool) -> None:
    optimizer, group = scaled(factor)

    def closure() -> float:
        group["lr"] = change(group["lr"])
        return 7.0

    assert (optimizer.step(closure=closure) if by_keyword else optimizer.step(closure)) == 7.0
    assert group["lr"] == change(1e-3)
    assert group["params"][0].item() == pytest.approx(-factor * change(1e-3))


def test_tensor_from_a_closure__keeps_the_scripts_value(factor: float) -> None:
    (optimizer, group) = scaled(factor)
    rate = torch.tensor(0.5)
    optimizer.step(lambda: group.update(lr=rate))
    optimizer.step(lambda: group["lr"].div_(2))
    assert group["lr"] is rate
    assert rate == 0.25


def test_closure_that_raises__leaves_the_scripts_rate(factor: float) -> None:
    optimizer, group = scaled(factor)
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    assert group["lr"] == 1e-3
    group["lr"] = 1e-4
    optimizer.step()
    assert group["lr"] == 1e-4


def test_decay_in_another_hook__stays__without_the_factor(factor: float) -> None:
    optimizer, group = scaled(factor)
    optimizer.register_step_pre_hook(lambda *_: group.update(lr=0.9 * group["lr"]))
    for _ in range(3):
        optimizer.step()
    assert group["lr"] == pytest.approx(1e-3 * 0.9**3)


def test_optimizer_that_is_reached_twice__keeps_its_learning_rate(factor: float) -> None:
    optimizer = torch.optim.AdamW([torch.zeros(1, requires_grad=True)], lr=1e-3)
    Hyperparameters([optimizer, optimizer]).follow(factor)
    optimizer.step()
    assert optimizer.param_groups[0]["lr"] == 1e-3
