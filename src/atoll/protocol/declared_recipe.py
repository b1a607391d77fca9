"""The data-parallel recipe of a program or a loop, which a run follows with any fleet (R46).

1. Before a site joins, it fetches the run's `RecipeOptions`, and chooses its share of the batch.
2. When it joins, it sends a `DeclaredRecipe`. The first one sets the run's recipe, and all others must agree.
3. The syncer translates the optimizer to each site's batch, and ends the run after the recipe's tokens.

All counts are in the config's unit, which includes padding and masked tokens.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.common.limits import COUNT_MAX, Count
from atoll.protocol.config import LEARNERS_MAX, Length, RunConfig

Tokens = Annotated[int, Meta(ge=1, le=COUNT_MAX)]


class RecipeOptions(NamedTuple):
    """[divides, learners, batch_tokens]: the options of a run that decide each site's batch."""

    divides: bool = False
    """Whether sites divide their batch. They do not with `--keep-recipe`, or by epochs without a stated batch."""
    learners: Annotated[int, Meta(ge=1, le=LEARNERS_MAX)] = 1
    """The value of `--expected-learners`."""
    batch_tokens: Count = 0
    """The value of `--recipe-batch-tokens`, or 0 if it was not given."""


KEEP_BATCH = RecipeOptions()


class OptionsAnswer(NamedTuple):
    """The result of asking a syncer for its `RecipeOptions`. One field is set, or none if the run is over."""

    options: RecipeOptions | None = None
    outage: str | None = None
    """Why the syncer could not be reached."""
    refusal: str | None = None
    """Why this site can never join."""


class DeclaredRecipe(NamedTuple):
    """[tokens, batch_tokens, own_batch_tokens]: a recipe's length and batch, and one site's share of that batch."""

    tokens: Tokens
    batch_tokens: Tokens
    own_batch_tokens: Tokens


def recipe_options_of(config: RunConfig) -> RecipeOptions:
    """Return the options that a site needs before it joins."""
    divides_epochs_instead = config.epochs and not config.recipe_batch_tokens
    divides = not config.keep_recipe and not divides_epochs_instead
    return RecipeOptions(divides, config.learners, config.recipe_batch_tokens)


def describe_recipe(tokens: int, batch_tokens: int) -> str:
    """Return a text such as "240 steps of 512 tokens"."""
    return f"{round(tokens / batch_tokens, 1):,.15g} steps of {batch_tokens:,} tokens"


def recipe_conflict(config: RunConfig, recipe: DeclaredRecipe) -> str | None:
    """Return why a site's recipe does not fit the run's current settings, with a remedy; None if it fits."""
    if not config.tuned_batch_tokens:
        return (
            "this site has divided its recipe's batch, but the run began without a recipe; pass --private-data if the "
            "other sites do, or start a new run with --recipe-batch-tokens or --keep-recipe"
        )
    if recipe.batch_tokens != config.tuned_batch_tokens:
        return (
            f"the recipe's batch is {config.tuned_batch_tokens:,} tokens in the run and {recipe.batch_tokens:,} in the "
            "learner; give all sites the same total batch, or start a new run with --recipe-batch-tokens"
        )
    if config.declared_tokens in (0, recipe.tokens):
        return None
    asked = Length(tokens=recipe.tokens) if config.tokens else Length(steps=recipe.tokens // recipe.batch_tokens)
    if config.declared_tokens < recipe.tokens and asked.amount <= config.length.amount:
        return None  # The run was extended to this recipe, or beyond.
    remedy = "give this site the run's length"
    if asked.amount > config.length.amount:
        remedy += f", or first extend the run with `atoll set RUN {asked.unit}={asked.amount}`"
    return (
        f"the recipe has {describe_recipe(config.declared_tokens, recipe.batch_tokens)} in the run and "
        f"{describe_recipe(recipe.tokens, recipe.batch_tokens)} in the learner; {remedy}"
    )
