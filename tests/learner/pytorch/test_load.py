"""`atoll.load` reads a run's model into every kind of model."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import nn

import atoll
from atoll.errors import LayoutError
from atoll.learner.pytorch.flat import gather
from atoll.learner.pytorch.names import ModelTensors, specs_of
from atoll.protocol.messages import Version
from atoll.storage.models import model_writer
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


def save(model: nn.Module, folder: Path) -> Path:
    layout = make_layout(specs_of(model), 1)
    theta = gather(ModelTensors(model), layout.fragments[0]).numpy()
    return export_model(folder / "model", "r", layout, [FinalFragment(Version(0, 1), theta, "")])


@pytest.mark.parametrize("how", ["edited file", "one of several files"])
def test_load__refuses_a_model_that_lacks_a_trained_tensor(tmp_path: Path, monkeypatch, how: str) -> None:
    if how == "edited file":
        file = save(plain(), tmp_path)
        with safe_open(file, "pt") as stored:
            metadata = stored.metadata()
        save_file({"0.bias": load_file(file)["0.bias"].clone()}, file, metadata)
    else:
        monkeypatch.setattr(model_writer, "FILE_BYTES_MAX", 16)
        save(plain(), tmp_path)
        file = tmp_path / "model/model-00001-of-00002.safetensors"
    fresh = plain()
    before = [tensor.clone() for tensor in fresh.parameters()]
    with pytest.raises(LayoutError, match="has only 1 of the run's 2 tensors"):
        atoll.load(fresh, file)
    assert all(map(torch.equal, fresh.parameters(), before, strict=True))


@pytest.mark.parametrize("is_old_file", [False, True])
def test_load__keeps_a_tensor_that_the_run_has_not_trained(tmp_path: Path, caplog, is_old_file: bool) -> None:
    trained = plain()
    trained[0].bias.requires_grad_(False)
    file = save(trained, tmp_path)
    if is_old_file:
        save_file({"0.weight": trained[0].weight.detach()}, file, {"run_id": "r"})
    atoll.load(fresh := plain(), file)
    assert torch.equal(fresh[0].weight, trained[0].weight)
    assert "has no values for 1 tensors" in caplog.text
