"""Settings that an operator may change during a run.

A change applies from the first slot that has no quorum yet. The tape records that slot, so that an audit can repeat the
merges (R18). Learners never use these settings; they follow the syncer's pace and progress.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from atoll.errors import ConfigError
from atoll.protocol.config import Length, RunConfig, check_given_rates, length_of
from atoll.protocol.declared_recipe import NEW_RECIPE_COMMAND

RATES = ("outer_lr", "outer_momentum")
DECOUPLED_ONLY = ("quorum", "grace_factor", "exclusion")
"""Settings that apply only with mode=decoupled. The other modes wait for all learners, and reject changes to them."""
TUNABLE = (*RATES, *DECOUPLED_ONLY, "batch_tokens", "lr_scale", *Length._fields)
"""All settings that `atoll set` can change."""
SWITCH = ("off", "on")
"""The user's words for False and True, in this order."""
ENDED = "the run is ending and its last merges have begun, so settings can no longer change"
ENDING = "the run has reached its last slot; when it is over, repeat this command to reopen it"
RESCALED = "progress is now {:.0%}, so learning rate schedules that follow the run move back to that point"


def describe_changes(changes: Iterable[tuple[str, int | float]]) -> str:
    """Return changes as NAME=VALUE."""
    parts = []
    for name, value in changes:
        text = SWITCH[bool(value)] if name == "exclusion" else value
        parts.append(f"{name}={text}")
    return ", ".join(parts)


def apply_changes(config: RunConfig, changes: Mapping[str, int | float]) -> RunConfig:
    """Return a copy of the settings with these changes. Raises ConfigError if a change is not allowed."""
    for name, value in changes.items():
        if name not in TUNABLE:
            raise ConfigError(f"{name}={value} cannot change during a run; choose from {', '.join(TUNABLE)}")
        if name in DECOUPLED_ONLY and config.locked:
            raise ConfigError(f"{name}={value} does nothing in mode={config.mode}, which waits for all; omit it")
    check_given_rates(changes)
    length = length_in(changes)
    if any(length):
        _check_longer(config, length)
    changed = RunConfig.from_dict({**config.to_dict(), **changes})
    if changed == config:
        if not changes:
            raise ConfigError(f"no setting was given; choose from {', '.join(TUNABLE)}")
        raise ConfigError(f"{describe_changes(changes.items())} is already in effect; give another value")
    return changed


def length_in(changes: Mapping[str, int | float]) -> Length:
    """Return the length among these changes, or NO_LENGTH. Raises ConfigError if it is invalid."""
    return length_of(*map(changes.get, Length._fields))


def _check_longer(config: RunConfig, length: Length) -> None:
    """Raise ConfigError if a new length has another unit than the run's length, or is shorter."""
    unit = config.length.unit
    if not getattr(length, unit):
        raise ConfigError(f"the run lasts {config.length}, so it cannot last {length}; give its length in {unit}")
    if config.with_length(length).length < config.length:
        raise ConfigError(
            f"{length} is shorter than the run's {config.length}; shorten the recipe with {NEW_RECIPE_COMMAND}, or "
            "end the run now with `atoll stop`"
        )
