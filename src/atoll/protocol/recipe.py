"""The properties of a script that shape a run, and the warnings for those that the run does not follow."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.protocol.config import LEARNERS_MAX, NO_LENGTH, STEPS_MAX, Length, RunConfig
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.plan import NEW_RECIPE_COMMAND, Plan, in_tokens
from atoll.protocol.shares import BatchChoice
from atoll.protocol.site_changes import OwnBatch

ACCUMULATION_MAX = 2**20
TINY_LR = 2e-6
"""Below this learning rate, a round of Adam changes a typical weight (0.02) so little that bf16 rounds it away."""


class Recipe(NamedTuple):
    """[accumulation, scales_lr, tiny_steps, steps_per_epoch, private, declared, has_muon, has_adam, scales_decay,
    can_restart, divided_for]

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
    can_restart: bool = False
    """Whether a launcher starts the script again."""
    divided_for: Annotated[int, Meta(le=LEARNERS_MAX)] = 0
    """The number of sites for which it reduces its `accumulation`; 0: the plan's."""

    @property
    def choice(self) -> BatchChoice | None:
        """How the site has reached its share of the batch; None if it cannot take another."""
        return None if self.declared is None else self.declared.choice

    @property
    def own_batch(self) -> OwnBatch:
        """The site's batch, as far as its script states it."""
        tokens = 0 if self.declared is None else self.declared.own_batch_tokens
        return OwnBatch(tokens, self.steps_per_epoch, self.accumulation, self.scales_lr, self.private, self.divided_for)


FIXED_RECIPE = Recipe()


def unmet_requests(config: RunConfig, plan: Plan, asked: Length, recipe: Recipe) -> Iterator[str]:
    """Yield a warning with a remedy for each request of a script that the run does not follow.

    Args:
        config: The run's settings.
        plan: The run's plan.
        asked: The length that the script asks for.
        recipe: The script's recipe.
    """
    length = plan.length
    is_script_budget = asked.tokens and recipe.declared is None
    is_overridden = length.tokens and not is_script_budget  # The operator has set this budget on purpose.
    asked_slots = config.in_whole_slots(in_tokens(asked, plan.batch_tokens))
    is_other_length = asked != NO_LENGTH and asked_slots != config.in_whole_slots(length)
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
