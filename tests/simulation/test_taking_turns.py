"""Learners whose steps outrun the syncer take turns, and each corrects the same error. That must not diverge (R17)."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from atoll.learner.pytorch.names import specs_of
from atoll.method import weighting
from atoll.syncer.machine.slots import merging
from atoll.tensors.layout import make_layout
from simulator.specs import MS, LearnerSpec
from simulator.world import World
from tests.support.reference.tensor_models import ModelBody, TensorMerger

STEPS = 6500
"""About 100 merges."""


class Bowl(ModelBody):
    """SGD with a rate of 0.3 on |theta|^2 / 2."""

    def step(self, tokens: int) -> None:
        self.model.weight.data.mul_(0.7)


def distance(count: int, merge: str, steps: int = STEPS) -> float:
    """Return the distance from the minimum after a run. At the start, it is about 1."""
    torch.manual_seed(0)
    layout = make_layout(specs_of(nn.Linear(4, 4, bias=False)), 1)
    world = World(
        seed=0,
        learners=[LearnerSpec(name=f"l{i}", joins_at_ns=7 * i * MS, step_ns=300_000, jitter=0.3) for i in range(count)],
        expected=1,
        steps=steps,
        fragments=1,
        merge=merge,
        merge_ns=20 * MS,
        layout=layout,
        make_body=lambda world, _: Bowl(nn.Linear(4, 4, bias=False), layout, "bf16"),
        make_merger=lambda world: TensorMerger(world.config, layout),
    )
    world.run()
    return float(world.sessions[0].body.flat(0).norm())


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4])
def test_the_run_converges__because_absent_learners_scale_the_step(count: int, monkeypatch) -> None:
    assert distance(count, "rda") < 1e-5
    monkeypatch.setattr(merging.Backlog, "includes", lambda *_: False)  # so slow a syncer also counts as an outage
    assert distance(count, "rda") < 1e-5
    monkeypatch.setattr(merging, "weigh", lambda present, _, *rest, **more: weighting.weigh(present, [], *rest, **more))
    assert distance(count, "rda") > 1e-4


@pytest.mark.slow
@pytest.mark.parametrize(("count", "steps"), [(2, STEPS), (4, STEPS)])
def test_orthogonalization__only_slows_it__because_all_directions_are_equally_sharp(count: int, steps: int) -> None:
    assert distance(count, "orthogonalize", steps) < 1e-3
