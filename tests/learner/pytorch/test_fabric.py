"""Lightning Fabric's wrapper leaves no trace in a run. A run of 0.9 has its prefix, and still continues."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric
from safetensors.torch import save_file

import atoll
from atoll.learner.pytorch.names import specs_of
from atoll.protocol.messages import Welcome
from atoll.tensors.layout import TensorSpec, fingerprint, make_layout
from tests.support.syncer_bench import Bench


def tied_model() -> torch.nn.Module:
    model = torch.nn.ModuleDict({"wte": torch.nn.Embedding(4, 4), "lm_head": torch.nn.Linear(4, 4)})
    model.lm_head.weight = model.wte.weight
    return model


def as_in_09(spec: TensorSpec) -> TensorSpec:
    names = (spec.name, *spec.aliases)
    first, *aliases = (f"{wrapper}.{name}" for wrapper in ("_forward_module", "_original_module") for name in names)
    return replace(spec, name=first, aliases=tuple(aliases))


@pytest.mark.filterwarnings("ignore:::lightning")
def test_a_wrapped_model__has_the_plain_models_tensors() -> None:
    assert specs_of(Fabric(accelerator="cpu").setup_module(tied_model())) == specs_of(tied_model())


def test_a_run_of_09__admits_the_plain_names__with_the_same_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    specs = specs_of(tied_model())
    stored = make_layout([as_in_09(spec) for spec in specs], 2)
    assert stored.fragment_sizes == make_layout(specs, 2).fragment_sizes
    monkeypatch.setattr("tests.support.syncer_bench.make_layout", lambda *_: stored)
    assert isinstance(Bench(fragments=2).hello("a", tensors=specs, fingerprint=fingerprint(specs)), Welcome)


def test_its_model_file__loads_into_the_plain_model(tmp_path: Path) -> None:
    save_file({"_forward_module.weight": torch.ones(2, 2)}, tmp_path / "model.safetensors")
    atoll.load(model := torch.nn.Linear(2, 2, bias=False), tmp_path / "model.safetensors")
    assert model.weight.tolist() == [[1, 1], [1, 1]]
