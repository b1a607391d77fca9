"""A restart within a stage keeps what a script has done to its learning rate, and any other takes the config (R53)."""

from __future__ import annotations

import copy
from dataclasses import replace
from typing import Any

import pytest
import torch

import atoll
from atoll.learner.pytorch import api
from atoll.learner.pytorch.optim.state_origin import current_stage

LR = 1e-3
CUT_LR = 1e-5


def start_script(checkpoint: dict[str, Any] | None = None) -> tuple[atoll.Learner, torch.optim.AdamW]:
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters(), LR)
    learner = atoll.join(model, optimizer, steps=400)
    if checkpoint is not None:
        optimizer.load_state_dict(checkpoint)
    return learner, optimizer


@pytest.mark.parametrize("stage", [0, 2])
def test_restart__keeps_the_cuts_of_a_plateau(run, monkeypatch: pytest.MonkeyPatch, stage: int) -> None:
    run()
    monkeypatch.setattr(api, "current_stage", lambda config, plan: current_stage(config, replace(plan, stage=stage)))
    learner, optimizer = start_script()
    optimizer.param_groups[0]["lr"] = CUT_LR
    checkpoint = copy.deepcopy(optimizer.state_dict())
    learner.leave()
    learner, optimizer = start_script(checkpoint)
    learner.leave()
    assert optimizer.param_groups[0]["lr"] == CUT_LR
