"""Updates that raise the loss are told apart from noise."""

from __future__ import annotations

import random

import pytest
import torch

from atoll.learner.loss_jumps import UPDATES_FIRST, LossJumps


@pytest.mark.parametrize("as_tensor", [False, True])
@pytest.mark.parametrize(("factor", "ratio"), [(3.0, 3.0), (1.0, 0.0), (0.5, 0.0)])
def test_ratio(factor: float, ratio: float, as_tensor: bool) -> None:
    jumps, noise, reused = LossJumps(), random.Random(0), torch.zeros(())
    for _ in range(UPDATES_FIRST + 1):
        for level in (factor, 1, 1):
            loss = level * noise.uniform(0.5, 1.5)
            jumps.stepped(reused.fill_(loss) if as_tensor else loss)
        jumps.updated()
    assert jumps.ratio == pytest.approx(ratio, rel=0.15)
