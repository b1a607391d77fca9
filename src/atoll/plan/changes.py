"""Settings that the owner may change during a run. The leader and, without one, `atoll set` both apply them here.

A change applies from the first slot that has no quorum yet. The tape records that slot, so that an audit can repeat the
merges (R18). Learners never use these settings; they follow the syncer's pace and progress.
"""

from collections.abc import Iterable, Mapping

from atoll.errors import ConfigError
from atoll.protocol.config import SWITCH, Length, RunConfig, check_given_rates, length_in, with_changes
from atoll.protocol.plan import NEW_RECIPE_COMMAND, Plan

RATES = ("outer_lr", "outer_momentum")
DECOUPLED_ONLY = ("quorum", "grace_factor", "exclusion")
"""Settings that apply only with mode=decoupled. The other modes wait for all learners, and reject changes to them."""
TUNABLE = (*RATES, *DECOUPLED_ONLY, "lr_scale", "mixed_hyperparameters", "checkpoint_minutes", *Length._fields)
"""All settings that `atoll set` can change."""
SWITCHES = ("exclusion", "mixed_hyperparameters")
ENDED = "the run is ending and its last merges have begun, so settings can no longer change"
ENDING = "the run has reached its last slot; when it is over, repeat this command to reopen it"
RESCALED = "progress is now {:.0%}, so learning rate schedules that follow the run move back to that point"


def describe_changes(changes: Iterable[tuple[str, int | float]]) -> str:
    """Return changes as NAME=VALUE."""
    parts = []
    for name, value in changes:
        text = SWITCH[bool(value)] if name in SWITCHES else value
        parts.append(f"{name}={text}")
    return ", ".join(parts)


def apply_changes(config: RunConfig, plan: Plan, changes: Mapping[str, int | float]) -> tuple[RunConfig, Plan]:
    """Return the settings and the plan with these changes. Raises ConfigError if a change is not allowed."""
    for name, value in changes.items():
        if name not in TUNABLE:
            raise ConfigError(f"{name}={value} cannot change during a run; choose from {', '.join(TUNABLE)}")
        if name in DECOUPLED_ONLY and config.locked:
            raise ConfigError(f"{name}={value} does nothing in mode={config.mode}, which waits for all; omit it")
    check_given_rates(changes)
    if not 0 <= changes.get("quorum", 0) <= plan.sites:
        raise ConfigError(f"quorum={changes['quorum']} must be between 1 and learners={plan.sites}")
    length = length_in(changes.items())
    new_plan = _extended(config, plan, length) if length.amount else plan
    new_config = with_changes(config, changes.items())
    if new_config == config and new_plan == plan:
        if not changes:
            raise ConfigError(f"no setting was given; choose from {', '.join(TUNABLE)}")
        raise ConfigError(f"{describe_changes(changes.items())} is already in effect; give another value")
    return new_config, new_plan


def _extended(config: RunConfig, plan: Plan, length: Length) -> Plan:
    """Return the plan with a greater length. Raises ConfigError if that has another unit, or is shorter."""
    extended = plan.with_length(length)
    unit = plan.length.unit
    if extended.length.unit != unit:
        raise ConfigError(f"the run lasts {plan.length}, so it cannot last {length}; give its length in {unit}")
    extended.length.check()
    if extended.length < plan.length:
        raise ConfigError(
            f"{length} is shorter than the run's {plan.describe_length()}; shorten the recipe with "
            f"{NEW_RECIPE_COMMAND}, or end the run now with `atoll stop`"
        )
    has_same_slots = config.in_whole_slots(extended.length) == config.in_whole_slots(plan.length)
    return plan if has_same_slots else extended
