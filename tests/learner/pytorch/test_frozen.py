"""Frozen parameters must be the same at all sites."""

from __future__ import annotations

import time
from typing import Any

import pytest
import torch
from torch import nn

import atoll
from atoll.errors import DataKindError
from tests.support.real_runs import address_of


def network(seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Embedding(8, 16).requires_grad_(False), nn.Linear(16, 8))


def train(sites: list[tuple[Any, nn.Module, torch.optim.Optimizer]]) -> None:
    """Step the sites in turn, until the run is over."""
    while any(learner.running for learner, _, _ in sites):
        for learner, model, optimizer in sites:
            if learner.running:
                step(learner, model, optimizer)


def step(learner: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> bool:
    tokens = torch.randint(8, (8,))
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(tokens), tokens).backward()
    optimizer.step()
    time.sleep(0.01)
    return learner.step(8)


def join(address: str, seed: int) -> tuple[Any, nn.Module, torch.optim.Optimizer]:
    model = network(seed)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return atoll.join(model, optimizer, address, name=f"site-{seed}"), model, optimizer


@pytest.mark.slow
def test_a_run_with_a_base_model__stops_a_site_with_another_one(start) -> None:
    address = address_of(start("syncer", settings={"steps": 2000, "interval": 4, "fragments": 1}))
    first = join(address, 0)
    with first[0]:
        for _ in range(50):
            step(*first)
        second = join(address, 2)
        with pytest.raises(DataKindError, match="site-2 differs from learner site-0 in its frozen"), second[0]:
            train([first, second])
        assert step(*first)
