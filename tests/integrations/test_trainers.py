"""What the callbacks share, and the reference model of TRL's trainers."""

from __future__ import annotations

import contextlib
import copy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from atoll.common.script_state import own_folder
from atoll.errors import WasteError
from atoll.integrations.transformers.reference_model import ReferenceModel
from atoll.learner.process.default_name import hold_default_name, release_name
from atoll.plugin.trainers import batch_size, learner_name

IDS = torch.ones(3, 5, dtype=torch.int64)
IMAGES = torch.rand(3, 2, 4, 4)
LABELS = torch.arange(3)


@pytest.mark.parametrize(
    ("batch", "size"),
    [
        ({"input_ids": IDS, "labels": IDS}, 15),
        ({"input_ids": IDS, "attention_mask": IDS.tril()}, 6),
        ({"anchor_input_ids": IDS, "positive_input_ids": IDS[:, :2], "label": LABELS}, 21),
        ({"labels": IDS, "input_features": IMAGES}, 3),
        ([IMAGES.byte(), LABELS], 3),
        ((IDS, IDS), 15),
        ([{"input_ids": IDS}, LABELS], 15),
        ([[IMAGES, IMAGES], LABELS], 3),
        ((list(IMAGES), [{"boxes": IDS}] * 3), 3),
        ([{"prompt": "a"}, {"prompt": "b"}], 2),
        (SimpleNamespace(images=IMAGES), 3),
        (IMAGES.numpy(), 3),
    ],
)
def test_batch_size(batch: Any, size: int) -> None:
    assert batch_size(batch) == size


def test_learner_without_a_name__holds_one_for_its_folder(monkeypatch) -> None:
    monkeypatch.delenv("ATOLL_NAME", raising=False)
    name = learner_name(None)
    release_name(other := hold_default_name())
    assert learner_name(None) == name != other
    release_name(name)
    assert own_folder(own_folder("out", name), name) == f"out/{name}"


def join(folder: Path, progress: float, value: float, *, same: bool = True, **arguments: Any) -> float:
    """Join a run whose weight is `value` with a model whose weight is 0. Returns the reference's weight."""
    nn.init.zeros_((model := nn.Linear(1, 1)).weight)
    nn.init.constant_((reference := copy.deepcopy(model)).weight, 0 if same else 9)
    args = SimpleNamespace(output_dir=folder / f"learner-{value}", should_save=True, **arguments)
    args.output_dir.mkdir(exist_ok=True)
    watched = ReferenceModel(SimpleNamespace(model=model, ref_model=reference, args=args))
    nn.init.constant_(model.weight, value)
    watched.update(SimpleNamespace(progress=progress, settings=SimpleNamespace(run_id="r")))
    return reference.weight.item()


@pytest.mark.parametrize("is_trained", [False, True])
def test_precomputed_reference__is_not_stale_for_a_fresh_adapter_with_another_seed(tmp_path, is_trained: bool) -> None:
    model = nn.ParameterDict({"lora_A": torch.randn(2, 4), "lora_B": torch.zeros(4, 2)})
    vars(model)["peft_config"] = {}
    args = SimpleNamespace(output_dir=tmp_path, precompute_ref_log_probs=True)
    watched = ReferenceModel(SimpleNamespace(model=model, args=args))
    nn.init.normal_(model["lora_A"])
    nn.init.constant_(model["lora_B"], is_trained)
    with pytest.raises(WasteError) if is_trained else contextlib.nullcontext():
        watched.update(SimpleNamespace(progress=0, settings=SimpleNamespace(run_id="r")))


def test_reference__gets_the_runs_frozen_layer_too(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(1, 1).requires_grad_(False), nn.Linear(1, 1))
    reference = copy.deepcopy(model)
    args = SimpleNamespace(output_dir=tmp_path / "learner", should_save=False)
    watched = ReferenceModel(SimpleNamespace(model=model, ref_model=reference, args=args))
    nn.init.constant_(model[0].weight, 7)
    watched.update(SimpleNamespace(progress=0, settings=SimpleNamespace(run_id="r")))
    assert reference[0].weight.item() == 7


def test_reference__is_the_starting_model__also_for_a_late_learner(tmp_path: Path, caplog) -> None:
    assert [join(tmp_path, 0, 0), join(tmp_path, 0.5, 2), join(tmp_path, 0, 1, same=False)] == [0, 0, 9]
    assert not caplog.text
    with pytest.raises(WasteError, match="the reference is stale; load the starting model in the script"):
        join(tmp_path, 0, 1, precompute_ref_log_probs=True)
    assert [join(tmp_path, 0, 1), join(tmp_path, 0.5, 2)] == [1, 1]
    assert "learners that join later need a copy of" in caplog.text
