"""The run that a real syncer begins with one site, without a syncer."""

from __future__ import annotations

from typing import Any

from atoll.protocol.config import NO_LENGTH, Length, Method, settings_of
from atoll.protocol.recipe import FIXED_RECIPE, Recipe
from atoll.syncer.first_join import NewRun, decide_run
from atoll.tensors.layout import TensorSpec
from simulator.specs import LearnerSpec

TENSORS = 24


def first_join(
    length: Length = NO_LENGTH, script: Recipe = FIXED_RECIPE, *, learners: int = 1, values: int = 10**7, **options: Any
) -> NewRun:
    """Return the run for a script with this length, and a model of this many values."""
    tensors = tuple(TensorSpec(f"w{number}", (max(1, values // TENSORS),), "float32") for number in range(TENSORS))
    site = LearnerSpec(name="first", length=length, script=script, recipe=script.declared, private=script.private)
    method = Method(**{name: value for name, value in options.items() if name in Method.__dataclass_fields__})
    return decide_run({"run_id": "r", **settings_of(method, learners=learners), **options}, site.hello(tensors))
