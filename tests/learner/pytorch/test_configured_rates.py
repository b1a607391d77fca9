"""A site states the learning rates of its config, and never those of its schedule or its checkpoint."""

import pytest
import torch

from atoll.learner.arguments import combined_rates
from atoll.learner.pytorch.optim.config_values import configured_learning_rates


def optimizer_with(*rates: object) -> torch.optim.Optimizer:
    return torch.optim.AdamW([{"params": [torch.nn.Parameter(torch.ones(1))], "lr": rate} for rate in rates])


def test_rates__are_distinct_and_sorted__over_all_optimizers() -> None:
    optimizers = [optimizer_with(0.5, 0.0, 0.125), optimizer_with(torch.tensor(0.25), 0.5)]
    assert configured_learning_rates(optimizers) == (0.125, 0.25, 0.5)


def test_a_schedule__changes_no_rate() -> None:
    warming_up = optimizer_with(0.5)
    torch.optim.lr_scheduler.LinearLR(warming_up, 0.01)
    cycling = optimizer_with(0.001)
    torch.optim.lr_scheduler.OneCycleLR(cycling, 0.25, total_steps=10)
    assert configured_learning_rates([warming_up, cycling]) == (0.25, 0.5)


def test_a_scheduler_that_is_built_after_the_load__hides_the_rate(monkeypatch) -> None:
    optimizer = optimizer_with(0.001)
    before = [dict(group) for group in optimizer.param_groups]
    monkeypatch.setattr(torch.optim.Optimizer, "_atoll_loads", {optimizer: (before, before)}, raising=False)
    torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.25, total_steps=10)
    assert configured_learning_rates([optimizer]) == ()


def test_a_site__has_the_rates_of_all_its_pipeline_stages__unless_one_is_unknown() -> None:
    assert combined_rates([(0.5,), (0.125, 0.5), (0.25,)]) == (0.125, 0.25, 0.5)
    assert combined_rates([(0.5,), ()]) == ()


@pytest.mark.parametrize(("has_launcher", "rates"), [(True, (0.5,)), (False, ())])
def test_a_checkpoint__gives_no_rate(monkeypatch, has_launcher: bool, rates: tuple[float, ...]) -> None:
    old = optimizer_with(0.1)
    old.param_groups[0]["params"][0].sum().backward()
    old.step()
    optimizer = optimizer_with(0.5)
    before = [dict(group) for group in optimizer.param_groups]
    optimizer.load_state_dict(old.state_dict())
    loads = {optimizer: (before, optimizer.param_groups)} if has_launcher else None
    monkeypatch.setattr(torch.optim.Optimizer, "_atoll_loads", loads, raising=False)
    assert configured_learning_rates([optimizer]) == rates
