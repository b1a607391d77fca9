"""After a new recipe, a script's hyperparameters win over its checkpoint's, and the optimizer's state stays (R53)."""

from __future__ import annotations

import copy
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler

from atoll.launcher.environment import HOOK
from atoll.learner.notes import forget_notes, with_notes
from atoll.learner.pytorch.optim.config_values import ConfigValues
from atoll.learner.pytorch.optim.schedules import Schedule
from atoll.learner.pytorch.optim.state_origin import ORIGIN_KEY, CurrentStage
from atoll.protocol.messages import Counters, Report

FIRST_STAGE = CurrentStage("run 0", is_first=True)
LATER_STAGE = CurrentStage("run 2", is_first=False)
OLD = {"lr": 0.1, "betas": (0.9, 0.99), "weight_decay": 0.1, "eps": 1e-8}
NEW = {"lr": 0.3, "betas": (0.8, 0.95), "weight_decay": 0.0, "eps": 1e-6}
SCHEDULERS: dict[str, Callable[[Any, int], Any]] = {
    "lambda": lambda optimizer, steps: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps),
    "cosine": lambda optimizer, steps: lr_scheduler.CosineAnnealingLR(optimizer, steps),
    "one cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, 100 / steps, total_steps=steps),
    "sequential": lambda optimizer, steps: lr_scheduler.SequentialLR(
        optimizer,
        [lr_scheduler.LinearLR(optimizer, total_iters=steps // 10), lr_scheduler.CosineAnnealingLR(optimizer, steps)],
        [steps // 10],
    ),
}


@pytest.fixture
def hook(monkeypatch: pytest.MonkeyPatch) -> None:
    """Patch PyTorch as `atoll run` does, until the end of the test."""
    for kind in vars(lr_scheduler).values():
        if isinstance(kind, type) and "load_state_dict" in vars(kind):
            monkeypatch.setattr(kind, "load_state_dict", kind.load_state_dict)
    monkeypatch.setattr(torch.optim.Optimizer, "_atoll_loads", None, raising=False)
    runpy.run_path(str(Path(HOOK, "sitecustomize.py")))["record_loads"](lr_scheduler)


def adamw(settings: dict[str, Any]) -> torch.optim.AdamW:
    first, second = (torch.nn.Parameter(torch.ones(2)) for _ in range(2))
    return torch.optim.AdamW([{"params": [first]}, {"params": [second], "lr": settings["lr"] / 2}], **settings)


def train(optimizer: torch.optim.AdamW, steps: int, scheduler: Any = None) -> None:
    for _ in range(steps):
        for group in optimizer.param_groups:
            group["params"][0].grad = torch.ones(2)
        optimizer.step()
        if scheduler is not None:
            scheduler.step()


def values_of(optimizer: torch.optim.AdamW) -> list[float]:
    rows = [(*group["betas"], group["lr"], group["weight_decay"], group["eps"]) for group in optimizer.param_groups]
    return [value for row in rows for value in row]


def old_state() -> dict[str, Any]:
    old = adamw(OLD)
    train(old, 7)
    return old.state_dict()


@pytest.mark.parametrize("loads_before_join", [True, False])
def test_optimizer__keeps_its_moments__and_the_configs_values(hook, loads_before_join: bool) -> None:
    optimizer = adamw(NEW)
    for _ in range(2 if loads_before_join else 0):
        optimizer.load_state_dict(old_state())
    ConfigValues([optimizer], LATER_STAGE)
    if not loads_before_join:
        optimizer.load_state_dict(old_state())
    assert values_of(optimizer) == values_of(adamw(NEW))
    assert [int(state["step"]) for state in optimizer.state.values()] == [7, 7]


def test_value_that_the_script_sets_after_its_load__and_state_in_a_group__stay(hook) -> None:
    optimizer = adamw(NEW)
    optimizer.param_groups[0]["d"] = 1e-6
    state = old_state()
    state["param_groups"][0]["d"] = 0.5
    optimizer.load_state_dict(state)
    optimizer.param_groups[0]["lr"] = 0.77
    ConfigValues([optimizer], LATER_STAGE)
    assert (optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["d"]) == (0.77, 0.5)


@pytest.mark.parametrize("is_built_after_the_load", [False, True])
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_edited_schedule__equals_that_of_a_fresh_script(hook, kind: str, is_built_after_the_load: bool) -> None:
    old = adamw(OLD)
    old_scheduler = SCHEDULERS[kind](old, 100)
    train(old, 30, old_scheduler)
    optimizer = adamw(NEW)
    scheduler = None if is_built_after_the_load else SCHEDULERS[kind](optimizer, 60)
    optimizer.load_state_dict(copy.deepcopy(old.state_dict()))
    if scheduler is None:
        scheduler = SCHEDULERS[kind](optimizer, 60)
    else:
        scheduler.load_state_dict(old_scheduler.state_dict())
    ConfigValues([optimizer], LATER_STAGE).restore_scheduler(scheduler)
    Schedule(scheduler, lambda *_: None).seek(45)
    fresh = adamw(NEW)
    train(fresh, 45, SCHEDULERS[kind](fresh, 60))
    assert values_of(optimizer) == pytest.approx(values_of(fresh))


def test_load_without_the_launchers_hook__is_reported() -> None:
    forget_notes()
    optimizer = adamw(NEW)
    optimizer.load_state_dict(old_state())
    ConfigValues([optimizer], LATER_STAGE)
    [(_, text)] = with_notes(Report(Counters())).notes
    assert "start it with `atoll run`" in text


@pytest.mark.parametrize("loads_before_join", [True, False])
@pytest.mark.parametrize(
    ("stage", "stored", "winner"),
    [
        pytest.param(LATER_STAGE, (1, "run 2"), OLD, id="same stage"),
        pytest.param(LATER_STAGE, (1, "run 1"), NEW, id="earlier stage"),
        pytest.param(LATER_STAGE, (1, "parent 2"), NEW, id="same number in the parent"),
        pytest.param(LATER_STAGE, (0, "run 2"), OLD, id="before a rollback within a later stage"),
        pytest.param(LATER_STAGE, 1, NEW, id="0.10, later stage"),
        pytest.param(FIRST_STAGE, 1, OLD, id="0.10, first stage"),
        pytest.param(FIRST_STAGE, (0, "run 0"), OLD, id="before a rollback within the only recipe"),
        pytest.param(FIRST_STAGE, (1, "other 0"), NEW, id="another run"),
    ],
)
def test_config__wins_only_over_another_stage(hook, stage, stored, winner, loads_before_join: bool) -> None:
    state = old_state()
    for group in state["param_groups"]:
        group[ORIGIN_KEY] = stored
    optimizer = adamw(NEW)
    if loads_before_join:
        optimizer.load_state_dict(state)
    ConfigValues([optimizer], stage)
    if not loads_before_join:
        optimizer.load_state_dict(state)
    assert values_of(optimizer) == values_of(adamw(winner))


def test_restart_within_a_stage__keeps_the_state_of_a_plateau(hook) -> None:
    saved = adamw(NEW)
    saved.param_groups[0][ORIGIN_KEY] = (0, LATER_STAGE.id)
    saved_plateau = lr_scheduler.ReduceLROnPlateau(saved, patience=0)
    for loss in (1.0, 2.0, 2.0):
        saved_plateau.step(loss)
    optimizer = adamw(NEW)
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
    optimizer.load_state_dict(saved.state_dict())
    plateau.load_state_dict(saved_plateau.state_dict())
    ConfigValues([optimizer], LATER_STAGE).restore_scheduler(plateau)
    assert (optimizer.param_groups[0]["lr"], plateau.best) == (pytest.approx(NEW["lr"] / 100), 1.0)
