"""Turns the data-parallel config of a program into one site's share. protocol/declared_recipe.py has the steps."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

import msgspec

from atoll.common.limits import COUNT_MAX
from atoll.common.python_process import python_command
from atoll.errors import ConfigError, RefusedError, SyncerGoneError
from atoll.integrations.program import shares_data
from atoll.learner.endings import report_failed_join
from atoll.method.batch_share import SiteBatch, nearest_batch
from atoll.method.token_units import UNITS_FACTOR
from atoll.protocol.config import Length, check_between
from atoll.protocol.declared_recipe import KEEP_BATCH, DeclaredRecipe, OptionsAnswer, RecipeOptions

QUERY_TIMEOUT_S = 60.0
ANSWER_BYTES = 8192
AllGather: TypeAlias = Callable[[bytes], list[bytes]]
"""Returns the bytes of every rank of a site, which must have the same length."""


@dataclass(frozen=True, kw_only=True)
class ConfigRecipe:
    """The batch and the length in a program's config."""

    site_batch: SiteBatch
    """The batch that this site would compute without Atoll."""
    batch_tokens: int | None
    """The global batch; None if the config states only a batch per device."""
    length: Length
    """The length in steps or tokens."""


class Share(NamedTuple):
    """The batch that a site must configure, and the recipe that it declares when it joins."""

    batch: SiteBatch
    recipe: DeclaredRecipe


@report_failed_join()
def find_share(recipe: ConfigRecipe, rank: int, all_gather: AllGather) -> Share | None:
    """Return this site's share of a recipe, or None if its config must stay as it is. Call this on all ranks.

    Raises:
        ConfigError: The recipe's batch is unknown or implausible.
        JoinError: The syncer does not answer, or refuses this site.
    """
    if not shares_data():
        return None
    options = _fetch_options(rank, all_gather)
    return share_of(recipe, options) if options.divides else None


def share_of(recipe: ConfigRecipe, options: RecipeOptions) -> Share:
    """Return one site's share of a recipe. Raises ConfigError."""
    batch_tokens = _global_batch_tokens(recipe, options)
    share_tokens = batch_tokens / options.learners
    batch = nearest_batch(recipe.site_batch, share_tokens)
    if batch.tokens > UNITS_FACTOR * share_tokens:
        raise ConfigError(
            f"this site's smallest batch is {batch.tokens:,} tokens, but its share of the recipe's {batch_tokens:,} is "
            f"only {share_tokens:,.0f}; check --expected-learners, and that --recipe-batch-tokens counts tokens"
        )
    tokens = recipe.length.steps * batch_tokens if recipe.length.steps else recipe.length.tokens
    check_between("the recipe's tokens", tokens, 1, COUNT_MAX)
    return Share(batch, DeclaredRecipe(tokens, batch_tokens, batch.tokens))


def _global_batch_tokens(recipe: ConfigRecipe, options: RecipeOptions) -> int:
    if options.batch_tokens:
        _check_override(recipe, options)
        return options.batch_tokens
    if recipe.batch_tokens is not None:
        return recipe.batch_tokens
    if options.learners == 1:
        return recipe.site_batch.tokens
    raise ConfigError(
        f"the config states only a batch per device, so Atoll cannot divide it among {options.learners} learners; "
        "start the run with --recipe-batch-tokens and the recipe's tokens per step (on this site alone, it has "
        f"{recipe.site_batch.tokens}), or with --keep-recipe"
    )


def _check_override(recipe: ConfigRecipe, options: RecipeOptions) -> None:
    """Raise ConfigError for a slip such as 4B instead of 4M, which would also multiply the run's length."""
    if recipe.batch_tokens is None:
        return
    if options.batch_tokens > UNITS_FACTOR * options.learners * recipe.batch_tokens:
        raise ConfigError(
            f"--recipe-batch-tokens is {options.batch_tokens:,}, but the config's batch is only "
            f"{recipe.batch_tokens:,} tokens; correct the option, or omit it"
        )


def _fetch_options(rank: int, all_gather: AllGather) -> RecipeOptions:
    """Fetch the run's options on the first rank, because the other nodes may have no route to the syncer."""
    own_json = b""
    if rank == 0:
        command = python_command("atoll.monitor.remote.options_query", str(QUERY_TIMEOUT_S))
        own_json = subprocess.check_output(command, stdin=subprocess.DEVNULL).splitlines()[-1]
    first_json, *_ = all_gather(own_json.ljust(ANSWER_BYTES))
    answer = msgspec.json.decode(first_json, type=OptionsAnswer)
    if answer.refusal is not None:
        raise RefusedError(answer.refusal)
    if answer.outage is not None:
        raise SyncerGoneError(answer.outage)
    return KEEP_BATCH if answer.options is None else answer.options  # `join` reports that the run is over.
