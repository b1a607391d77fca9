"""How a run's recipe may change, and where the run then stands (R53).

A *stage* is the part of a run under one recipe. The run's owner permits a change, and the first site that joins with
another recipe makes it. An edited recipe continues as in data-parallel training: at the same token count, in its own
schedule. For example, after 60B tokens, a recipe of 66B continues at 91%, whatever its batch.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from math import ceil
from typing import NamedTuple

from atoll.errors import ConfigError
from atoll.protocol.config import NO_LENGTH, SECOND_NS, Length, RunConfig, with_changes
from atoll.protocol.declared_recipe import OTHER_RECIPE, DeclaredRecipe, describe_recipe, recipe_conflict

RECIPE_SETTINGS = (
    "learners",
    "batch_divisor",
    "recipe_batch_tokens",
    "declared_batch_tokens",
    "declared_tokens",
    "script_length",
    *Length._fields,
)
"""The fields of RunConfig that belong to a stage."""
PERMISSION_NS = 24 * 3600 * SECOND_NS
"""Time on the run's clock after which an unused permission expires. Editing only the schedule does not use it up."""
Changes = tuple[tuple[str, int | float], ...]


@dataclass(frozen=True, slots=True)
class Stage:
    """A recipe of the run. The defaults describe the first one, which run.toml and layout.json hold."""

    number: int = 0
    settings: Changes = ()
    """The values of RECIPE_SETTINGS at its beginning."""
    model_settings: str | None = None
    """The line of protocol/model_settings.py, once it differs from the layout's."""


FIRST_STAGE = Stage()


@dataclass(frozen=True, slots=True)
class Permission:
    """Lets one site change the run's recipe."""

    until_ns: int
    keeps_length: bool = False
    """Whether the owner's command has set the length, which then wins over the script's."""


class StageRequest(NamedTuple):
    """The parts of a new recipe that are options of the run, because no site's config has them."""

    learners: int | None = None
    recipe_batch_tokens: int | None = None
    length: Length = NO_LENGTH


class Position(NamedTuple):
    """How far a run has come under the settings in `config`."""

    config: RunConfig
    progress: float
    tokens: float
    epochs: float

    def progress_under(self, new: RunConfig) -> float:
        """Return the progress of the same model under other settings. It exceeds 1 if they are too short."""
        old = self.config
        if self.progress >= 1 and new.length == old.length:
            return 1.0
        if new.tokens:
            return self.tokens / new.tokens
        if new.epochs:
            return self.epochs / new.epochs
        return self.progress * old.steps * _batch_factor(old, new) / new.steps

    def check_tokens_are_known(self, new: RunConfig) -> None:
        """Raise ConfigError if these settings count tokens, which the run lacks for the steps that it has adopted."""
        if self.config.adopt and _counts_tokens(new) and not _counts_tokens(self.config):
            raise ConfigError(
                "the run has adopted a checkpoint without its batch, so it cannot count tokens; keep its length in "
                "steps, and state no batch"
            )

    def check_tokens_remain(self, new: RunConfig) -> None:
        """Raise ConfigError unless these settings leave something to train."""
        self.check_tokens_are_known(new)
        progress = self.progress_under(new)
        if progress < 1:
            return
        reached = _part_of(new.length, progress)
        raise ConfigError(
            f"the run has already trained {reached}, so a recipe of {describe_length(new)} leaves nothing to train; "
            "a length is always the total, so give it a greater one"
        )


def _counts_tokens(config: RunConfig) -> bool:
    return bool(config.tokens or config.tuned_batch_tokens)


def _part_of(length: Length, share: float) -> Length:
    return Length(round(share * length.steps), round(share * length.tokens), share * length.epochs)


def _batch_factor(old: RunConfig, new: RunConfig) -> float:
    """Return how many steps under `new` have the tokens of one step under `old`; 1 if a batch is unknown."""
    if old.tuned_batch_tokens and new.tuned_batch_tokens:
        return old.tuned_batch_tokens / new.tuned_batch_tokens
    return 1.0


def _with_same_tokens(old: RunConfig, new: RunConfig) -> RunConfig:
    """Convert a length in steps to the new batch."""
    return replace(new, steps=ceil(old.steps * _batch_factor(old, new)))


def _with_learners(config: RunConfig, learners: int) -> RunConfig:
    """Return the settings for another number of learners. Together, they never train less than the script's batch."""
    batch_divisor = max(divisor for divisor in range(1, learners + 1) if config.batch_divisor % divisor == 0)
    return replace(config, learners=learners, quorum=min(config.quorum, learners), batch_divisor=batch_divisor)


def requested_config(config: RunConfig, request: StageRequest) -> RunConfig:
    """Return the settings with an owner's options. Raises ConfigError."""
    new = config
    if request.learners is not None:
        new = _with_learners(new, request.learners)
    if request.recipe_batch_tokens is not None:
        if config.keep_recipe:
            raise ConfigError("the run began with --keep-recipe, so it cannot take --recipe-batch-tokens; omit that")
        new = _with_same_tokens(config, replace(new, recipe_batch_tokens=request.recipe_batch_tokens))
    if request.length != NO_LENGTH:
        if request.length.unit not in (config.length.unit, "tokens"):
            raise ConfigError(
                f"the run lasts {config.length}, so it cannot last {request.length}; give --tokens instead"
            )
        new = new.with_length(request.length)
    if request.recipe_batch_tokens is not None and 0 < new.tokens < new.recipe_batch_tokens:
        raise ConfigError(
            f"--recipe-batch-tokens {new.recipe_batch_tokens:,} exceeds the run's length of {new.length}; "
            "give the tokens of one step"
        )
    return new


def edited_config(
    config: RunConfig, declared: DeclaredRecipe | None, asked: Length, *, keeps_length: bool
) -> RunConfig:
    """Return the settings that follow from a site's script. They equal `config` unless its batch or length was edited.

    Args:
        config: The run's present settings.
        declared: The script's recipe, if it has one.
        asked: The script's length.
        keeps_length: Whether the run keeps its own length anyway.
    """
    if declared is None:
        return _config_for_length(config, asked, keeps_length=keeps_length)
    has_same_length = declared.tokens in (config.declared_tokens, config.tokens)
    if has_same_length and recipe_conflict(config, declared) is None:
        return config
    new = replace(config, declared_batch_tokens=declared.batch_tokens, declared_tokens=declared.tokens)
    if has_same_length or keeps_length or _leaves_length_to_owner(config, declared):
        return _with_same_tokens(config, new)
    return new.with_length(Length(tokens=declared.tokens))


def _leaves_length_to_owner(config: RunConfig, declared: DeclaredRecipe) -> bool:
    """Return whether an option overrides the script's length, and the script still has the same number of steps."""
    is_overridden = config.declared_tokens not in (0, config.tokens)
    has_same_steps = declared.tokens * config.declared_batch_tokens == config.declared_tokens * declared.batch_tokens
    return is_overridden and has_same_steps


def _config_for_length(config: RunConfig, asked: Length, *, keeps_length: bool) -> RunConfig:
    """Return the settings for a script that states no batch. An edit shows only if its earlier length is known."""
    is_comparable = asked != NO_LENGTH and asked.unit == config.length.unit and not config.declared_tokens
    if keeps_length or not is_comparable or config.script_length in (0, asked.amount):
        return config
    new = config.with_length(asked)
    return config if new == config else replace(new, script_length=float(asked.amount))


def length_conflict(first: RunConfig, present: RunConfig, asked: Length) -> str | None:
    """Return why a script that states no batch has an outdated length, or None.

    For example, after one site has changed the run from 900 to 600 steps, a script with 900 is outdated. If the run's
    length comes from its first script or from its owner, scripts may ask for any length.
    """
    is_comparable = asked != NO_LENGTH and asked.unit == present.length.unit
    if not is_comparable or not _is_length_from_an_edit(first, present):
        return None
    if present.with_length(asked) == present:
        return None
    return f"the recipe has {present.length} in the run and {asked} in the learner; {OTHER_RECIPE}"


def _is_length_from_an_edit(first: RunConfig, present: RunConfig) -> bool:
    """Return whether an edited script has set the run's length, and the owner has not changed it since."""
    if present.script_length == first.script_length:
        return False
    excess = present.length.amount - present.script_length
    slot_steps = present.interval // present.fragments
    return 0 <= excess < slot_steps  # Steps are rounded up to whole slots.


def config_at(first: RunConfig, present: RunConfig, stage: Stage) -> RunConfig:
    """Return the present settings with the recipe of a stage. `first` has the settings in run.toml."""
    settings = dict(settings_of_stage(first)) | dict(stage.settings)
    settings["quorum"] = min(present.quorum, settings["learners"])
    return with_changes(present, settings.items())


def settings_of_stage(config: RunConfig) -> Changes:
    return tuple((name, getattr(config, name)) for name in RECIPE_SETTINGS)


def describe_length(config: RunConfig) -> str:
    """Return a text such as "240 steps of 512 tokens", or only the length if the run has no recipe."""
    batch_tokens = config.tuned_batch_tokens
    if not batch_tokens or config.epochs:
        return str(config.length)
    return describe_recipe(config.tokens or config.steps * batch_tokens, batch_tokens)


def describe_differences(old: RunConfig, new: RunConfig) -> Iterator[str]:
    """Yield a phrase for each part of the recipe that has changed."""
    if describe_length(new) != describe_length(old):
        yield f"{describe_length(new)} instead of {describe_length(old)}"
    if new.learners != old.learners:
        yield f"expected-learners={new.learners} instead of {old.learners}"
    if new.quorum != old.quorum:
        yield f"quorum={new.quorum} instead of {old.quorum}"


def describe_trained(config: RunConfig, progress: float) -> str:
    """Return how much of the run's length is done, such as "1,024 tokens, or 2 steps of 512 tokens"."""
    trained = _part_of(config.length, progress)
    if trained.tokens and config.tuned_batch_tokens:
        return f"{trained}, or {describe_recipe(trained.tokens, config.tuned_batch_tokens)}"
    return str(trained) or "nothing"


def describe_position(config: RunConfig, progress: float) -> str:
    """Return a text such as "at 91%, with 6,000 tokens left"."""
    left = _part_of(config.length, 1 - progress)
    return f"at {progress:.0%}, with {str(left) or 'nothing'} left"
