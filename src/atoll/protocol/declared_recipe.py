"""The data-parallel recipe of a program or a loop, which a run follows with any fleet (R46).

1. Before a site joins, it fetches the run's `RecipeOptions`, and chooses its share of the batch.
2. When it joins, it sends a `DeclaredRecipe`. The first one sets the run's recipe, and all others must agree.
3. The syncer translates the optimizer to each site's batch, and ends the run after the recipe's tokens.

All counts are in the config's unit, which includes padding and masked tokens.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.common.limits import COUNT_MAX, NAME_PATTERN, Count
from atoll.protocol.config import LEARNERS_MAX, Length, RunConfig

Tokens = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
RunId = Annotated[str, Meta(pattern=f"^({NAME_PATTERN})?$")]
NEW_RECIPE_COMMAND = "`atoll resume RUN --new-recipe`"
OTHER_RECIPE = f"give this site the run's value, or first permit the change with {NEW_RECIPE_COMMAND}"
OUTDATED_SHARE = "the run's options have changed since this site started; restart the site"


class RecipeOptions(NamedTuple):
    """[divides, learners, batch_tokens, awaits_checkpoint, run_id, parent_run_id]: what a site needs before joining."""

    divides: bool = False
    """Whether sites divide their batch. They do not with `--keep-recipe`, or by epochs without a stated batch."""
    learners: Annotated[int, Meta(ge=1, le=LEARNERS_MAX)] = 1
    """The value of `--expected-learners`."""
    batch_tokens: Count = 0
    """The value of `--recipe-batch-tokens`, or 0 if it was not given."""
    awaits_checkpoint: bool = False
    """Whether the run has `--adopt`, and no model yet."""
    run_id: RunId = ""
    parent_run_id: RunId = ""
    """Empty unless the run is a fork."""


KEEP_BATCH = RecipeOptions()


class OptionsAnswer(NamedTuple):
    """The result of asking a syncer for its `RecipeOptions`. One field is set, or none if the run is over."""

    options: RecipeOptions | None = None
    outage: str | None = None
    """Why the syncer could not be reached."""
    refusal: str | None = None
    """Why this site can never join."""


class DeclaredRecipe(NamedTuple):
    """[tokens, batch_tokens, own_batch_tokens, learners]: a recipe's length and batch, and one site's share."""

    tokens: Tokens
    batch_tokens: Tokens
    own_batch_tokens: Tokens
    learners: Count = 0
    """The number of learners for which the share was chosen; 0 if it is unknown."""


def recipe_options_of(config: RunConfig, *, has_model: bool = False) -> RecipeOptions:
    """Return the options that a site needs before it joins."""
    divides_epochs_instead = config.epochs and not config.recipe_batch_tokens
    divides = not config.keep_recipe and not divides_epochs_instead
    awaits_checkpoint = config.adopt == 1 and not has_model
    parent = config.parent_run_id or config.first_run_id
    return RecipeOptions(divides, config.learners, config.recipe_batch_tokens, awaits_checkpoint, parent_run_id=parent)


def is_share_outdated(config: RunConfig, recipe: DeclaredRecipe | None) -> bool:
    """Return whether a site has divided its batch by options that the run no longer has."""
    if recipe is None:
        return False
    options = recipe_options_of(config)
    has_other_batch = options.batch_tokens not in (0, recipe.batch_tokens)
    return not options.divides or has_other_batch or recipe.learners not in (0, options.learners)


def describe_recipe(tokens: int, batch_tokens: int) -> str:
    """Return a text such as "240 steps of 512 tokens"."""
    return f"{round(tokens / batch_tokens, 1):,.15g} steps of {batch_tokens:,} tokens"


def recipe_conflict(config: RunConfig, recipe: DeclaredRecipe) -> str | None:
    """Return why a site's recipe does not fit the run's current settings, with a remedy; None if it fits."""
    if not config.tuned_batch_tokens:
        return (
            "this site has divided its recipe's batch, but the run began without a recipe; pass --private-data if the "
            f"other sites do, or give the run this recipe with {NEW_RECIPE_COMMAND}"
        )
    if recipe.batch_tokens != config.tuned_batch_tokens:
        return (
            f"the recipe's batch is {config.tuned_batch_tokens:,} tokens in the run and {recipe.batch_tokens:,} in the "
            f"learner; {OTHER_RECIPE}"
        )
    if config.declared_tokens in (0, recipe.tokens):
        return None
    asked = Length(tokens=recipe.tokens) if config.tokens else Length(steps=recipe.tokens // recipe.batch_tokens)
    if config.declared_tokens < recipe.tokens and asked.amount <= config.length.amount:
        return None  # The run was extended to this recipe, or beyond.
    return (
        f"the recipe has {describe_recipe(config.declared_tokens, recipe.batch_tokens)} in the run and "
        f"{describe_recipe(recipe.tokens, recipe.batch_tokens)} in the learner; {OTHER_RECIPE}"
    )
