"""A script that is certain to waste its work stops for good. One that only may do so trains on."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

import atoll
from atoll.errors import WasteError
from atoll.launcher.scripts.restart_policy import Action, ScriptExit, decide
from atoll.learner.endings import ending_of_error, reason_of_error
from atoll.learner.pytorch.checks.arguments import check_own_weights
from tests.support.real_runs import address_of


class AdamWScheduleFree(torch.optim.SGD):
    pass


def test_a_stop__is_not_restarted__and_the_tape_gets_its_remedy() -> None:
    error = WasteError("wrong; do this")
    facts = ScriptExit(status=1, reported=ending_of_error(error), was_merged=True, was_ever_merged=True)
    assert decide(facts).action is Action.GIVE_UP
    assert "wrong; do this" in reason_of_error(error).with_remedy()


def test_schedule_free__is_refused__also_in_the_wrapper_of_a_trainer() -> None:
    optimizer = AdamWScheduleFree(nn.Linear(2, 2).parameters())
    for given in (optimizer, SimpleNamespace(optimizer=optimizer)):
        with pytest.raises(WasteError, match="AdamWScheduleFree keeps a second copy"):
            check_own_weights([given])


def test_schedule_free__trains_without_a_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ATOLL_JOIN", "off")
    model = nn.Linear(2, 2)
    with atoll.join(model, AdamWScheduleFree(model.parameters()), steps=8) as learner:
        assert learner.step(1)


@pytest.mark.slow
def test_a_scheduler_that_join_did_not_get__stops_the_site(start) -> None:
    address = address_of(start("syncer", settings={"steps": 8, "interval": 4, "fragments": 1}))
    optimizer = torch.optim.SGD((model := nn.Linear(4, 4)).parameters())
    _scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
    with atoll.join(model, optimizer, address, name="a") as learner:
        optimizer.step()
        with pytest.raises(WasteError, match="does not follow the run"):
            learner.step(1)


@pytest.mark.slow
def test_a_scheduler_that_reads_the_runs_progress__trains_once_it_is_declared(start) -> None:
    address = address_of(start("syncer", settings={"steps": 8, "interval": 4, "fragments": 1}))
    optimizer = torch.optim.SGD((model := nn.Linear(4, 4)).parameters())
    with atoll.join(model, optimizer, address, name="a", options=atoll.JoinOptions(own_schedule=True)) as learner:
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1 - learner.progress)
        while learner.running:
            optimizer.step()
            scheduler.step()
            learner.step(1)
