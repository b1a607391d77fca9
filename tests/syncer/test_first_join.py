"""What the first join decides (R46)."""

from __future__ import annotations

import pytest

from atoll.errors import ConfigError
from atoll.protocol.config import NO_LENGTH, Length, Method, settings_of
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.initial_weights import InitialWeights, WeightsOrigin
from atoll.protocol.plan import Purpose
from atoll.syncer.first_join import FROZEN_VALUES_MAX, decide_run
from atoll.tensors.layout import FROZEN, TensorSpec
from simulator.specs import LearnerSpec

TENSORS = (TensorSpec("w", (4, 4), "float32"),)
DECLARED = {"recipe": DeclaredRecipe(6400, 64, 64)}
PRETRAINED = {"weights": InitialWeights(WeightsOrigin.LOADED, "base")}


def decide(site: dict, options: dict, *, has_init: bool = False):
    hello = LearnerSpec(**{"name": "a", "length": Length(steps=100)} | site).hello(TENSORS)
    return decide_run({"run_id": "r", **settings_of(Method(), learners=1)} | options, hello, has_init=has_init)


@pytest.mark.parametrize(
    ("site", "options", "has_init", "purpose"),
    [
        (DECLARED, {}, False, Purpose.PRETRAINING),
        ({}, {"recipe_batch_tokens": 64}, False, Purpose.PRETRAINING),
        ({}, {}, False, Purpose.FINE_TUNING),
        (DECLARED | PRETRAINED, {}, False, Purpose.FINE_TUNING),
        (DECLARED, {}, True, Purpose.FINE_TUNING),
        (DECLARED, {"purpose": "fine-tuning"}, False, Purpose.FINE_TUNING),
        (DECLARED | PRETRAINED, {"purpose": "pretraining"}, True, Purpose.PRETRAINING),
        ({}, {"purpose": "pretraining"}, False, Purpose.PRETRAINING),
    ],
)
def test_purpose(site: dict, options: dict, has_init: bool, purpose: Purpose) -> None:
    config, plan, _ = decide(site, options, has_init=has_init)
    assert plan.purpose is purpose
    assert config.update_ratio_gate == (purpose is Purpose.FINE_TUNING)


def test_the_owners_settings__win_over_those_of_the_purpose() -> None:
    assert decide(DECLARED, {"update_ratio_gate": 1}).config.update_ratio_gate == 1


def test_a_run_without_any_length__is_refused_with_the_remedy() -> None:
    with pytest.raises(ConfigError, match="pass epochs=, steps= or tokens="):
        decide({"length": NO_LENGTH}, {})


def decide_with_frozen(frozen_values: int, trained_values: int = 16, site: dict | None = None, **options: str):
    tensors = TensorSpec("w", (trained_values,), "float32"), TensorSpec("f", (frozen_values,), "float32", kind=FROZEN)
    hello = LearnerSpec(name="a", length=Length(steps=100), **site or {}).hello(tensors)
    return decide_run({"run_id": "r", **settings_of(Method(**options), learners=1)}, hello)


@pytest.mark.parametrize(
    ("arguments", "is_in_run"),
    [
        ({"frozen_values": FROZEN_VALUES_MAX}, True),
        ({"frozen_values": 2 * FROZEN_VALUES_MAX, "trained_values": 2 * FROZEN_VALUES_MAX}, True),
        ({"frozen_values": 2 * FROZEN_VALUES_MAX, "frozen": "average"}, True),
        ({"frozen_values": 2 * FROZEN_VALUES_MAX, "site": PRETRAINED}, False),
        ({"frozen_values": 4, "frozen": "base"}, False),
    ],
)
def test_frozen_parameters__are_buffers_of_the_run__unless_a_base_is_declared(arguments: dict, is_in_run: bool) -> None:
    config, _, layout = decide_with_frozen(**arguments)
    assert config.frozen == ("average" if is_in_run else "base")
    assert sum(layout.buffer_sizes) == is_in_run * arguments["frozen_values"]


def test_a_large_model_that_is_mostly_frozen__needs_the_owners_choice() -> None:
    with pytest.raises(ConfigError, match=r"100,000,001 of the model's parameters are frozen; .* --set frozen=base"):
        decide_with_frozen(FROZEN_VALUES_MAX + 1)


@pytest.mark.parametrize(
    ("site", "options", "has_embedding", "merge"),
    [
        ({}, {}, False, "catch-up"),
        ({}, {}, True, "orthogonalize"),
        ({}, {"purpose": "fine-tuning"}, True, "catch-up"),
        ({}, {"purpose": "pretraining"}, False, "orthogonalize"),
        (DECLARED, {}, False, "orthogonalize"),
        (DECLARED | PRETRAINED, {}, False, "catch-up"),
        (DECLARED | PRETRAINED, {}, True, "orthogonalize"),
        ({"private": True}, {"purpose": "fine-tuning"}, False, "orthogonalize"),
        ({}, {"merge": "rda"}, False, "rda"),
        ({}, {"mode": "streaming", "stretch_max": 1}, False, "rda"),
    ],
)
def test_merge_rule(site: dict, options: dict, has_embedding: bool, merge: str) -> None:
    tensors = (TensorSpec("w", (4, 4), "float32", embedding=has_embedding),)
    hello = LearnerSpec(name="a", length=Length(steps=100), **site).hello(tensors)
    config, _, _ = decide_run({"run_id": "r", **settings_of(Method(), learners=1)} | options, hello)
    assert config.merge == merge


def test_merge_rule__of_jax__allows_for_an_embedding() -> None:
    tensors = (TensorSpec("w", (4, 4), "float32", framework="jax"),)
    hello = LearnerSpec(name="a", length=Length(steps=100)).hello(tensors)
    config, _, _ = decide_run({"run_id": "r", **settings_of(Method(), learners=1)}, hello)
    assert config.merge == "orthogonalize"
