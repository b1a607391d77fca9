"""Loops over epochs, with a real syncer and the learners in this process."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import atoll
from atoll.errors import ConfigError
from tests.support.real_runs import address_of
from tests.support.tapes import audit

ROWS = 100
BATCH = 4
EPOCHS = 4
INPUTS = torch.rand(ROWS, 4, generator=torch.Generator().manual_seed(0))
SETTINGS = {"interval": 4, "fragments": 2}


class Script:
    """The README's loop."""

    def __init__(self, address: str, **join: Any) -> None:
        self.model = nn.Linear(4, 4)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 1, 0.5)
        self.loader = DataLoader(INPUTS, BATCH, shuffle=True)
        self.learner = atoll.join(self.model, self.optimizer, address, scheduler=self.scheduler, **join)

    def epoch(self) -> list[float]:
        """Return the learning rate of each step."""
        rates = []
        for inputs in self.learner.batches(self.loader):
            rates.append(self.optimizer.param_groups[0]["lr"])
            loss = (self.model(inputs) - 1).square().mean()
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            time.sleep(0.005)
            self.learner.step(tokens=len(inputs), loss=loss)
        self.scheduler.step()
        return rates

    def train(self, epochs: Iterable[int]) -> dict[int, list[float]]:
        return {epoch: self.epoch() for epoch in epochs}


@pytest.mark.slow
def test_one_learner__makes_the_steps_of_the_unchanged_script(start, tmp_path: Path, caplog) -> None:
    syncer = start("syncer", settings=SETTINGS)
    with pytest.raises(ConfigError, match="the run has no length; pass epochs=, steps= or tokens="):
        Script(address := address_of(syncer))
    script = Script(address, epochs=EPOCHS, options=atoll.JoinOptions(step_log_dir=tmp_path / "run/steps"))
    *early, last = script.train(script.learner.epochs()).values()
    assert early == [[0.1 * 0.5**epoch] * (ROWS // BATCH) for epoch in range(EPOCHS - 1)]
    assert len(last) >= ROWS // BATCH
    assert set(last) == {0.1 * 0.5 ** (EPOCHS - 1)}
    assert (script.learner.running, script.learner.progress) == (False, 1)
    assert "scheduler" not in caplog.text
    assert syncer.wait() == 0
    audit(tmp_path / "run")


@pytest.mark.slow
def test_late_learner__starts_in_the_current_epoch__and_its_surplus_passes_change_nothing(
    start,
    tmp_path: Path,
    caplog,
) -> None:
    syncer = start("syncer", settings=SETTINGS | {"epochs": float(EPOCHS)})
    first = Script(address := address_of(syncer), name="first", epochs=EPOCHS + 1)
    assert "this run lasts 4 epochs, not the 5 epochs that the script asks for" in caplog.text
    first.train(range(2))
    first.learner.close()
    late = Script(address, name="late", epochs=EPOCHS)
    assert late.learner.epoch == 2
    rates = late.train(range(EPOCHS))
    assert rates[0][2] == 0.025
    assert [len(rates[2]), len(rates[3])] == [1, 1]
    assert syncer.wait() == 0
    atoll.load(final := nn.Linear(4, 4), tmp_path / "run/model/model.safetensors")
    assert torch.equal(late.model.weight, final.weight)


@pytest.mark.slow
def test_peeks__keep_the_epochs(start) -> None:
    script = Script(address_of(start("syncer", settings={"interval": 240, "fragments": 1})), epochs=3)
    learner = script.learner
    batches = ROWS // BATCH
    next(peek := learner.batches(script.loader))
    assert len(script.epoch()) == batches - 1
    assert len(script.epoch()) == batches
    assert len(script.epoch()) < 200, "the run does not wait for its next slot"
    assert next(peek, None) is None


@pytest.mark.slow
def test_scripts_that_contradict_the_length(start, caplog) -> None:
    address = address_of(start("syncer", settings=SETTINGS | {"epochs": 2.0}))
    with Script(address, name="own").learner as learner:
        with pytest.raises(ConfigError, match=r"lasts 2 epochs, but Atoll cannot count them .* learner\.batches"):
            learner.step(1)
        with pytest.raises(ConfigError, match="epoch 0 ended without a step"):
            list(learner.epochs())
    passes = Script(address, name="plain").train(range(3))
    assert [len(rates) >= 2 * ROWS // BATCH for rates in passes.values()] == [True, False, False]
    assert caplog.text.count("lasted the whole run, so validations and schedules") == 1


@pytest.mark.parametrize(
    ("length", "error"),
    [
        ({"epochs": 0}, "epochs=0 must be above 0"),
        ({"epochs": float("nan")}, "epochs=nan must be above 0"),
        ({"steps": "9"}, "steps='9' must be a number"),
        ({"tokens": float("inf")}, "tokens=inf must be between"),
        ({"steps": 5, "epochs": 2}, "steps=5 and epochs=2 both set the run's length"),
    ],
)
def test_length_that_cannot_be(length: dict[str, Any], error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        Script("127.0.0.1:1", **length)
