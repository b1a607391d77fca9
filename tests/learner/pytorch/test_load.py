"""`atoll.load` reads a run's model into every kind of model."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

import atoll
from atoll.learner.pytorch.flat import gather
from atoll.learner.pytorch.names import ModelTensors, specs_of
from atoll.protocol.messages import Version
from atoll.storage.models.final_model import FinalFragment, export_model
from atoll.tensors.layout import make_layout


class Tied(nn.Module):
    """A head that is the embedding, under two names."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(8, 4)
        self.head = nn.Linear(4, 8, bias=False)
        self.head.weight = self.embedding.weight


def with_buffers() -> nn.Module:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    for tensor in ModelTensors(model).values():
        with torch.no_grad():
            tensor.copy_(3 * torch.rand(tensor.shape))
    return model


def half() -> nn.Module:
    return nn.Linear(4, 4).to(torch.bfloat16)


def plain() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 4))


def bare(model: nn.Module) -> nn.Module:
    return model


def compiled(model: nn.Module) -> nn.Module:
    return torch.compile(model, backend="eager")


def replicated(model: nn.Module) -> nn.Module:
    return nn.DataParallel(model)


def both(model: nn.Module) -> nn.Module:
    return compiled(replicated(model))


@pytest.mark.parametrize(
    ("wrap", "wrap_fresh"),
    [(bare, bare), (both, bare), (bare, compiled), (bare, replicated), (bare, both)],
    ids=lambda wrap: wrap.__name__,
)
@pytest.mark.parametrize("build", [plain, Tied, with_buffers, half], ids=lambda build: build.__name__)
def test_load__every_kind_of_model(
    tmp_path: Path, build: Callable[[], nn.Module], wrap: Callable, wrap_fresh: Callable
) -> None:
    torch.manual_seed(1)
    trained = build()
    fresh = build()
    layout = make_layout(specs_of(wrap(trained)), 1)
    theta = gather(ModelTensors(trained), layout.fragments[0]).numpy()
    path = export_model(tmp_path / "model", "r", layout, [FinalFragment(Version(0, 1), theta, "")])
    atoll.load(wrap_fresh(fresh), path)
    before = ModelTensors(trained)
    for name, tensor in ModelTensors(fresh).items():
        assert torch.equal(tensor, before[name]), name
