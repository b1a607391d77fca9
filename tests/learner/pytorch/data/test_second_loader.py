"""A script switches to another loader in the middle of a run, with a real syncer."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator

import pytest
import torch
from torch.utils.data import DataLoader

import atoll
from atoll.errors import ConfigError
from tests.support.processes.child import Start


@pytest.fixture
def learner(start: Start) -> Iterator[atoll.Learner]:
    port = start("syncer", settings={"steps": 10**6, "interval": 4, "fragments": 1}).expect("listening")["port"]
    model = torch.nn.Linear(4, 4)
    with atoll.join(model, torch.optim.SGD(model.parameters()), address=f"127.0.0.1:{port}") as joined:
        yield joined


def train(learner: atoll.Learner, rows: range, steps: int) -> list[int]:
    seen = []
    for batch in itertools.islice(learner.batches(DataLoader(rows, 8, shuffle=True)), steps):
        seen += batch.tolist()
        time.sleep(0.01)  # the time of a real step, which sizes the leases
        learner.step(tokens=8)
    return seen


def test_each_data_set__keeps_its_position__also_if_it_grows(learner: atoll.Learner) -> None:
    assert len(learner.batches(DataLoader(range(80), 8))) == 10
    phases = range(10_000), range(50_000, 60_000), range(10_000), range(12_000)
    seen = [train(learner, rows, 40) for rows in phases]
    assert [set(each) <= set(rows) for each, rows in zip(seen, phases, strict=True)] == [True] * 4
    assert len(set().union(*seen)) == 4 * 40 * 8


@pytest.mark.slow
@pytest.mark.parametrize(("has_epochs", "shared"), [(True, True), (False, True), (True, False)])
def test_a_validation_through_batches__is_an_error_with_the_remedy(learner, has_epochs: bool, shared: bool) -> None:
    if has_epochs:
        next(learner.epochs())
    train(learner, range(1000), 4)
    with pytest.raises(ConfigError, match="for validation, loop over the loader directly"):
        list(learner.batches(DataLoader(range(80), 8), shared=shared))


@pytest.mark.slow
@pytest.mark.parametrize("is_divided", [False, True])
def test_the_first_step__reseeds_a_script__only_if_it_draws_its_own_batches(learner, is_divided: bool) -> None:
    if is_divided:
        next(learner.batches(DataLoader(range(10_000), 8)))
    torch.manual_seed(0)
    learner.step(tokens=8)
    seed = torch.initial_seed()
    learner.step(tokens=8)
    assert (seed == 0, torch.initial_seed()) == (is_divided, seed)
