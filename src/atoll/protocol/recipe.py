"""Adapts a training recipe to a fleet, so that the fleet reaches the recipe's own result.

If N learners divide the epochs, each makes only 1/N of the recipe's steps, and averaging their work moves the model no
further. So learners accumulate fewer batches per step, which gives the steps back. For the steps that are still
missing, Atoll raises the learning rate (method/inner_lr.py) and merges more often:

    divisor  = the largest divisor of the accumulation, up to the declared N, that leaves at most 1,536 steps
    interval = steps per learner / 64                6, 12 or 24; chosen once, like the divisor

With a pretraining recipe (declared_recipe.py), sites divide the batch before they join, so only the interval can
change. docs/reference/quality.md has the trials.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.protocol.config import INTERVAL, LR_FACTOR_MAX, NO_LENGTH, STEPS_MAX, Length, RunConfig
from atoll.protocol.declared_recipe import NEW_RECIPE_COMMAND, DeclaredRecipe
from atoll.tensors.layout import TensorSpec

ACCUMULATION_MAX = 2**20
INTERVALS = (6, 12, INTERVAL)
ROUNDS = 64
"""Rounds that a run should have. The outer momentum needs eight to warm up, and only then moves the model further."""
SHORT_STEPS = ROUNDS * INTERVAL
"""A run with fewer steps per learner is *short*."""
FRAGMENT_VALUES_MAX = 2**27
"""A shorter interval means fewer and larger fragments. Beyond this size, their buffers would take too much memory."""
TINY_LR = 2e-6
"""Below this learning rate, a round of Adam changes a typical weight (0.02) so little that bf16 rounds it away."""


class Recipe(NamedTuple):
    """[accumulation, scales_lr, tiny_steps, steps_per_epoch, private, declared, has_muon, has_adam, scales_decay]

    The properties of a script that shape a run.
    """

    accumulation: Annotated[int, Meta(ge=1, le=ACCUMULATION_MAX)] = 1
    """Batches per optimizer step, if they may be reduced."""
    scales_lr: bool = False
    """Whether Atoll may raise the script's learning rate."""
    tiny_steps: bool = False
    """Whether the script's steps are so small that updates in bf16 would round them away."""
    steps_per_epoch: Annotated[int, Meta(le=STEPS_MAX)] = 0
    """Optimizer steps in one pass over the script's loader. If it is 0 (unknown), a run by epochs counts as long."""
    private: bool = False
    """Whether each learner reads all of its own data in every epoch."""
    declared: DeclaredRecipe | None = None
    """The script's recipe, if this learner trains a share of its batch."""
    has_muon: bool = False
    """Whether Muon trains some of the parameters."""
    has_adam: bool = True
    """Whether Adam trains some of the parameters."""
    scales_decay: bool = True
    """Whether some of the parameters have a weight decay that the translation changes."""


FIXED_RECIPE = Recipe()


def adapt_to_recipe(
    config: RunConfig,
    length: Length,
    recipe: Recipe,
    tensors: Sequence[TensorSpec],
    *,
    keeps_interval: bool,
    is_from_scratch: bool = False,
) -> RunConfig:
    """Return the settings of a new run, given the script of its first learner. Fragments are chosen afterward."""
    config = replace(config, steps_per_epoch=recipe.steps_per_epoch, has_muon=int(recipe.has_muon))
    declared = recipe.declared
    if declared is not None:
        config = replace(config, declared_batch_tokens=declared.batch_tokens, declared_tokens=declared.tokens)
    # The gate protects fine-tunings, and a program that starts from a checkpoint may be one.
    is_pretraining = config.recipe_batch_tokens or (declared is not None and (is_from_scratch or config.adopt))
    if is_pretraining:
        config = replace(config, update_ratio_gate=0, saves_traffic=1)
    if is_pretraining and recipe.has_muon:
        # Muon orthogonalizes every step already, and doing so again raises the loss (benchmarks/trials.md).
        config = replace(config, spectral_power=0.0)
    if recipe.tiny_steps and not config.bits:
        config = replace(config, payload="fp32")
    if config.keep_recipe or config.locked:
        return config
    steps = _steps_per_learner(config, length, recipe)
    learners_divide_epochs = length.epochs and not recipe.private
    if learners_divide_epochs and not config.recipe_batch_tokens:
        divisor = _choose_batch_divisor(recipe.accumulation, config.learners, steps)
        lr_factor_max = LR_FACTOR_MAX if recipe.scales_lr else 1.0
        config = replace(config, batch_divisor=divisor, lr_factor_max=lr_factor_max)
    if keeps_interval:
        return config
    model_values = sum(tensor.size for tensor in tensors)
    interval = _choose_interval(steps * config.batch_divisor, model_values)
    return replace(config, interval=interval, stretch_max=config.stretch_max * INTERVAL // interval)


def _steps_per_learner(config: RunConfig, length: Length, recipe: Recipe) -> float:
    """Return the steps that each learner makes with the script's own batch, or inf if that is unknown."""
    learners_per_dataset = 1 if recipe.private else config.learners
    step_epochs = learners_per_dataset / recipe.steps_per_epoch if recipe.steps_per_epoch else 0.0
    step_tokens = config.learners * config.batch_tokens if config.batch_tokens else config.tuned_batch_tokens
    return round(length.in_steps(step_tokens, step_epochs), 0)  # with a number of digits, round() accepts inf


def _choose_batch_divisor(accumulation: int, learners: int, steps: float) -> int:
    """Return the number by which learners divide their accumulation, by the formula at the top of this module."""
    divisors = [divisor for divisor in range(1, learners + 1) if accumulation % divisor == 0]
    return max((divisor for divisor in divisors if divisor * steps <= SHORT_STEPS), default=1)


def _choose_interval(steps: float, model_values: int) -> int:
    """Return the longest interval that gives ROUNDS rounds, or a longer one if fragments would be too large."""
    for_rounds = max((interval for interval in INTERVALS if interval * ROUNDS <= steps), default=0)
    for_memory = model_values / FRAGMENT_VALUES_MAX  # A run has at most one fragment per step of its interval.
    least = max(for_rounds, for_memory)
    return next((interval for interval in INTERVALS if interval >= least), INTERVAL)


def unmet_requests(config: RunConfig, length: Length, asked: Length, recipe: Recipe) -> Iterator[str]:
    """Yield a warning with a remedy for each request of a script that the run does not follow.

    Args:
        config: The run's settings.
        length: The run's current length.
        asked: The length that the script asks for.
        recipe: The script's recipe.
    """
    is_script_budget = asked.tokens and recipe.declared is None
    is_overridden = length.tokens and not is_script_budget  # The operator has set this budget on purpose.
    is_other_length = asked != NO_LENGTH and config.with_length(asked).length != length
    if is_other_length and not is_overridden:
        yield f"this run lasts {length}, not the {asked} that the script asks for; {_how_to_last(asked, length)}"
    if recipe.tiny_steps and config.payload != "fp32" and not config.bits:
        # The format is fixed for a run. A new run chooses fp32, and --init lets it keep this run's model.
        yield "this run exchanges bf16, which is too coarse for the script's learning rate; start a new run with --init"


def _how_to_last(asked: Length, length: Length) -> str:
    if asked.unit == length.unit and asked.amount > length.amount:
        return f"to extend it, use `atoll set RUN {asked.unit}={asked.amount:.16g}` in another terminal"
    if asked.unit in (length.unit, "tokens"):
        return f"to change that, use {NEW_RECIPE_COMMAND} with --{asked.unit} {asked.amount:.16g}"
    return "to use the script's length, start a new run"
