"""A learner's record of its steps, without a run."""

from __future__ import annotations

import torch

from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.step_values import StepValues

SCALAR = TorchBackend(torch.nn.Linear(1, 1)).scalar


def step_values() -> StepValues:
    return StepValues(SCALAR)
