"""With `merge=catch-up`, the outer momentum makes up for the steps that the learners lack, and for no more."""

from __future__ import annotations

from statistics import median

import pytest

from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.recipe import Recipe
from atoll.storage.tape.records import SlotLine
from simulator.specs import MS, LearnerSpec
from simulator.world import World

BY_STEPS = {"steps": 240}
BY_TOKENS = {"steps": 0, "tokens": 800_000}
BY_EPOCHS = {"steps": 0, "epochs": 1}
ADAM = {"batches": 384, "script": Recipe(scales_lr=True, steps_per_epoch=384)}


@pytest.mark.parametrize(
    ("steps_ms", "length", "site", "momentum"),
    [
        pytest.param([100] * 4, BY_STEPS, {}, 0.0, id="each makes all steps"),
        pytest.param([100], BY_TOKENS, {}, 0.0, id="alone"),
        pytest.param([100] * 2, BY_TOKENS, {}, 0.5, id="half the steps"),
        pytest.param([100, 400], BY_TOKENS, {}, 0.2, id="a slow helper takes few steps away"),
        pytest.param([100] * 8, BY_TOKENS, {}, 0.8, id="limited"),
        pytest.param([100] * 2, BY_TOKENS, {"private": True}, 0.0, id="private data"),
        pytest.param([100] * 2, BY_EPOCHS, ADAM, 0.0, id="the doubled rate suffices"),
        pytest.param([100] * 4, BY_EPOCHS, ADAM, 0.5, id="the doubled rate is half of it"),
        pytest.param([100] * 2, {"steps": 0}, {"recipe": DeclaredRecipe(800_000, 2000, 1000, 2)}, 0.2, id="translated"),
    ],
)
def test_momentum(steps_ms: list[int], length: dict, site: dict, momentum: float) -> None:
    learners = [
        LearnerSpec(name=f"l{index}", step_ns=step_ms * MS, tokens=1000, **site)
        for index, step_ms in enumerate(steps_ms)
    ]
    world = World(seed=1, learners=learners, fragments=2, interval=8, merge="catch-up", **length)
    world.run()
    merges = [line for line in world.records(SlotLine) if line.merged]
    assert median(line.momentum for line in merges) == momentum
    assert max(line.momentum for line in merges) <= momentum + 0.1
    assert all(line.lr == 1 + line.momentum / 4 for line in merges)
