"""Decides the plan, the settings and the layout of a new run, from the owner's options and the first site. Pure.

The simulator and the benchmarks call this too, so that they measure the run that a user gets.
"""

from collections.abc import Mapping
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

from atoll.errors import ConfigError
from atoll.plan.proposals import plan_of
from atoll.plan.site_changes import ROUNDS, site_changes
from atoll.protocol.config import INTERVAL, STRETCH_MAX, Length, RunConfig, downloads_max_of
from atoll.protocol.messages import Hello
from atoll.protocol.plan import Plan, PlanOptions, Purpose
from atoll.protocol.recipe import Recipe
from atoll.syncer.workers.placement import shard_count
from atoll.tensors.bits import PLAIN
from atoll.tensors.layout import FROZEN, PARAMETER, PYTORCH, Layout, check_tensors, fragments_of, make_layout

PLAN_SETTINGS = (*Length._fields, "recipe_batch_tokens", "learners", "purpose")
"""The owner's settings that belong to the plan. All others are fields of RunConfig."""
INTERVALS = (6, 12, INTERVAL)
FRAGMENT_VALUES_MAX = 2**27
"""A shorter interval means fewer and larger fragments. Beyond this size, their buffers would take too much memory."""
FROZEN_VALUES_MAX = 100_000_000
"""Frozen parameters travel in fp32 in every round. If they exceed this and the trained ones, the owner must choose."""
Settings = Mapping[str, Any]


class NewRun(NamedTuple):
    """Everything that the first join decides."""

    config: RunConfig
    plan: Plan
    layout: Layout


def plan_options_in(settings: Settings) -> PlanOptions:
    """Return the owner's options for the plan. Raises ConfigError."""
    purpose = settings.get("purpose")
    options = PlanOptions(
        length=Length(*(settings.get(unit, 0) for unit in Length._fields)),
        batch_tokens=settings.get("recipe_batch_tokens", 0),
        sites=settings.get("learners", 1),
        purpose=None if purpose is None else Purpose(purpose),
    )
    options.check()
    return options


def config_in(settings: Settings) -> RunConfig:
    """Return the owner's other settings, with one fragment unless they say otherwise. Raises ConfigError."""
    fields = {name: value for name, value in settings.items() if name not in PLAN_SETTINGS}
    return RunConfig.from_dict({"fragments": 1} | fields)


def decide_run(settings: Settings, hello: Hello, *, machines: int = 1, has_init: bool = False) -> NewRun:
    """Return the run for this first site. Whatever `settings` has wins over Atoll's choice.

    Args:
        settings: The owner's options: PLAN_SETTINGS, and fields of RunConfig.
        hello: The site's model and recipe.
        machines: Number of machines that host the shards.
        has_init: Whether the run begins with the weights of `--init`.

    Raises:
        AtollError: The model or the length is invalid.
    """
    check_tensors(hello.tensors)
    is_pretrained = has_init or hello.weights.is_pretrained
    plan = plan_of(hello.proposal, plan_options_in(settings), is_pretrained=is_pretrained)
    config = config_in({**_defaults_for(plan, hello, settings), **settings})
    if "frozen" not in settings:
        config = replace(config, frozen=_choose_frozen(hello))
    tensors = config.chosen_tensors(hello.tensors)
    model_values = sum(tensor.size for tensor in tensors)
    if config.stretch_max == STRETCH_MAX and "fragments" not in settings and not config.keep_recipe:
        interval = _choose_interval(_steps_per_site(config, plan, hello.recipe), model_values)
        config = replace(config, interval=interval, stretch_max=STRETCH_MAX * INTERVAL // interval)
    if "shards" not in settings:
        config = replace(config, shards=shard_count(model_values, machines, plan.sites))
    if "fragments" not in settings:
        may_quantize = config.update_bits != (PLAIN,)
        fragments = fragments_of(tensors, config.interval, config.shards, may_quantize=may_quantize)
        config = replace(config, fragments=fragments)
    layout = make_layout(tensors, config.fragments, hello.extra)
    if "downloads_max" not in settings:
        config = replace(config, downloads_max=downloads_max_of(layout, config.interval))
    return NewRun(config, plan, layout)


def _defaults_for(plan: Plan, hello: Hello, settings: Settings) -> dict[str, Any]:
    """Return the settings of the method that suit the plan's purpose and the site's model and optimizer."""
    recipe = hello.recipe
    defaults: dict[str, Any] = {}
    if plan.purpose is Purpose.PRETRAINING:
        defaults["update_ratio_gate"] = 0
        defaults["saves_traffic"] = 1
        # Muon orthogonalizes every step, and doing so again raises the loss (docs/internals/design-decisions.md).
        if recipe.has_muon:
            defaults["spectral_power"] = 0.0
            defaults["keeps_adam_rate"] = 1
    elif settings.get("mode", "decoupled") == "decoupled" and _should_catch_up(hello, settings):
        defaults["merge"] = "catch-up"
    if recipe.tiny_steps and not settings.get("bits"):
        defaults["payload"] = "fp32"
    return defaults


def _should_catch_up(hello: Hello, settings: Settings) -> bool:
    """Return whether a run that is not known to pretrain gets catch-up instead of orthogonalization.

    A language model that trains from scratch would lose much with catch-up, while the gates of orthogonalization keep
    its fine-tuning close to the recipe. So a model that may be one keeps that rule, and nobody is asked.
    """
    if hello.recipe.private:  # The mean would drown the data of a slow site.
        return False
    if "purpose" in settings:
        return True
    trained = (tensor for tensor in hello.tensors if tensor.kind == PARAMETER)
    return all(tensor.framework == PYTORCH and not tensor.embedding for tensor in trained)  # JAX marks no embeddings.


def _choose_frozen(hello: Hello) -> str:
    """Return the setting `frozen`. Raises ConfigError if averaging would multiply a large model's traffic."""
    frozen_values = sum(tensor.size for tensor in hello.tensors if tensor.kind == FROZEN)
    trained_values = sum(tensor.size for tensor in hello.tensors if tensor.kind == PARAMETER)
    if not frozen_values or hello.weights.is_pretrained:
        return "base"
    if frozen_values > max(FROZEN_VALUES_MAX, trained_values):
        raise ConfigError(
            f"{frozen_values:,} of the model's parameters are frozen; start the run with --set frozen=base if every "
            "site loads them from the same base model, or else with --set frozen=average"
        )
    return "average"


def _steps_per_site(config: RunConfig, plan: Plan, recipe: Recipe) -> float:
    """Return the steps that each site will make, or inf if that is unknown."""
    divided_steps = site_changes(config, plan, recipe.own_batch, plan.sites).steps
    if divided_steps < inf:
        return divided_steps
    # With a batch in the plan, all sites together make one step of the recipe. Private data is not divided either.
    step_epochs = 1 / recipe.steps_per_epoch if recipe.steps_per_epoch else 0.0
    return round(plan.length.in_steps(plan.batch_tokens, step_epochs), 0)  # With digits, round() accepts inf.


def _choose_interval(steps: float, model_values: int) -> int:
    """Return the longest interval that gives ROUNDS rounds, or a longer one if fragments would be too large."""
    for_rounds = max((interval for interval in INTERVALS if interval * ROUNDS <= steps), default=0)
    for_memory = model_values / FRAGMENT_VALUES_MAX  # A run has at most one fragment per step of its interval.
    least = max(for_rounds, for_memory)
    return next((interval for interval in INTERVALS if interval >= least), INTERVAL)
