"""What the first join decides (R46)."""

from __future__ import annotations

import pytest

from atoll.errors import ConfigError
from atoll.protocol.config import NO_LENGTH, Length, Method, settings_of
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.initial_weights import InitialWeights, WeightsOrigin
from atoll.protocol.plan import Purpose
from atoll.syncer.first_join import decide_run
from atoll.tensors.layout import TensorSpec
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
