"""`atoll export --like BASE` keeps what the run's script has set in its model's configuration."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoConfig, GenerationConfig, GPT2ForSequenceClassification, GPT2LMHeadModel

from atoll.cli.main import main
from atoll.learner.pytorch.checks.settings import settings_of
from atoll.learner.pytorch.config_changes import config_changes
from atoll.learner.pytorch.names import ModelTensors, specs_of
from atoll.plan.model_settings import conflict, with_settings

LABELS = {0: "bad ;; very", 1: "fair", 2: "good"}


def export(model: torch.nn.Module, like: Path) -> int:
    """Export what a run of this model would leave, to the folder `out` beside `like`."""
    settings = with_settings("", settings_of(model) | config_changes(model))
    tensors = ModelTensors(model)
    file = like.parent / "run.safetensors"
    save_file({spec.name: tensors[spec.name].detach() for spec in specs_of(model)}, file, {"settings": settings})
    return main(["export", str(file), "--like", str(like), "--to", str(like.parent / "out")])


def edit_config(folder: Path, **values: Any) -> None:
    AutoConfig.from_pretrained(folder, **values).save_pretrained(folder)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_export__has_the_scripts_values__but_not_those_for_training(base: Path, is_wrapped: bool) -> None:
    model = GPT2LMHeadModel.from_pretrained(base, activation_function="relu", use_cache=False, dtype=torch.bfloat16)
    model.config.pad_token_id = 3
    model.generation_config.eos_token_id = [3, 4]
    assert export(torch.nn.ModuleDict({"net": model}) if is_wrapped else model, base) == 0
    config = AutoConfig.from_pretrained(base.parent / "out")
    assert (config.activation_function, config.pad_token_id) == ("relu", 3)
    assert (config.use_cache, config.dtype) == (True, torch.float32)
    assert GenerationConfig.from_pretrained(base.parent / "out").eos_token_id == [3, 4]


@pytest.mark.parametrize("base_has_head", [False, True])
def test_an_export__has_the_scripts_head_and_labels(base: Path, base_has_head: bool) -> None:
    if base_has_head:
        GPT2ForSequenceClassification.from_pretrained(base).save_pretrained(base)
    model = GPT2ForSequenceClassification.from_pretrained(base, id2label=LABELS, ignore_mismatched_sizes=True)
    assert export(model, base) == 0
    exported = GPT2ForSequenceClassification.from_pretrained(base.parent / "out")
    assert exported.config.architectures == ["GPT2ForSequenceClassification"]
    assert exported.config.id2label == LABELS
    assert torch.equal(exported.score.weight, model.score.weight)


def test_a_new_head_that_the_run_lacks__is_not_exported_with_random_values(base: Path, capsys) -> None:
    model = GPT2ForSequenceClassification.from_pretrained(base)
    model.score.requires_grad_(False)
    assert export(model, base) == 2
    assert "neither has values for 'score.weight'" in capsys.readouterr().err


def test_another_vocabulary__is_still_refused__because_it_needs_its_tokenizer(base: Path) -> None:
    model = GPT2LMHeadModel.from_pretrained(base)
    model.resize_token_embeddings(model.config.vocab_size + 1, mean_resizing=False)
    assert export(model, base) == 2


def test_an_unchanged_model__sends_only_its_type_and_class(base: Path) -> None:
    changes = config_changes(GPT2LMHeadModel.from_pretrained(base))
    assert changes.keys() == {"saved config.model_type", "saved config.architectures"}


@pytest.mark.parametrize(("values", "status"), [({"pad_token_id": 5}, 0), ({"activation_function": "relu"}, 2)])
def test_what_the_script_has_not_set__comes_from_like__or_is_refused(base: Path, values: dict, status: int) -> None:
    model = GPT2LMHeadModel.from_pretrained(base)
    model.save_pretrained(other := base.parent / "other")
    edit_config(other, **values)
    assert export(model, other) == status
    assert status or AutoConfig.from_pretrained(base.parent / "out").pad_token_id == 5


def test_sites__may_differ_in_what_is_only_saved(base: Path) -> None:
    models = (GPT2LMHeadModel.from_pretrained(base, resid_pdrop=share) for share in (0.3, 0.4))
    first, second = (with_settings("", config_changes(model)) for model in models)
    assert first != second
    assert conflict(first, second) is None
