"""Updates that raise the loss are told apart from noise."""

from __future__ import annotations

import random

import pytest
import torch

from atoll.learner.loss_jumps import UPDATES_FIRST
from atoll.protocol.messages import Counters, Report
from tests.learner.test_step_values import step_values


@pytest.mark.parametrize("as_tensor", [False, True])
@pytest.mark.parametrize(("factor", "ratio"), [(3.0, 3.0), (1.0, 0.0), (0.5, 0.0)])
def test_ratio(factor: float, ratio: float, as_tensor: bool) -> None:
    values, noise, reused = step_values(), random.Random(0), torch.zeros(())
    for updates in range(UPDATES_FIRST + 1):
        for level in (factor, 1, 1):
            loss = level * noise.uniform(0.5, 1.5)
            values.add_batch(1, reused.fill_(loss) if as_tensor else loss)
            values.end_step(updates=updates)
    assert values.add_to(Report(Counters())).loss_jump == pytest.approx(ratio, rel=0.15)
