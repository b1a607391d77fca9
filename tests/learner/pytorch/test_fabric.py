"""Lightning Fabric's wrapper leaves no trace in a run. A run of 0.9 has its prefix, and still continues."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric
from safetensors.torch import save_file

import atoll
from atoll.learner.pytorch.names import specs_of


def tied_model() -> torch.nn.Module:
    model = torch.nn.ModuleDict({"wte": torch.nn.Embedding(4, 4), "lm_head": torch.nn.Linear(4, 4)})
    model.lm_head.weight = model.wte.weight
    return model


@pytest.mark.filterwarnings("ignore:::lightning")
def test_a_wrapped_model__has_the_plain_models_tensors() -> None:
    assert specs_of(Fabric(accelerator="cpu").setup_module(tied_model())) == specs_of(tied_model())


def test_a_model_file_of_09__loads_into_the_plain_model(tmp_path: Path) -> None:
    save_file({"_forward_module.weight": torch.ones(2, 2)}, tmp_path / "model.safetensors")
    atoll.load(model := torch.nn.Linear(2, 2, bias=False), tmp_path / "model.safetensors")
    assert model.weight.tolist() == [[1, 1], [1, 1]]
