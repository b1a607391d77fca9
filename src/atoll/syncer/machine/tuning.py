"""Settings that an operator may change during a run.

A change applies from the next slot without a quorum on, whose number is recorded on the tape. Learners never use these
settings; they follow the pace that the syncer sends.
"""

from __future__ import annotations

from collections.abc import Mapping

from atoll.errors import ConfigError
from atoll.protocol.config import RunConfig, check_given_rates

RATES = ("outer_lr", "outer_momentum")
PACE = ("quorum", "grace_factor")
"""Settings without a meaning in the modes that wait for all learners."""
TUNABLE = (*RATES, *PACE, "batch_tokens")
ENDED = "the run is ending and its last merges have begun, so settings can no longer change"


def tuned(config: RunConfig, changes: Mapping[str, int | float]) -> RunConfig:
    """Return the settings with these changes. Raises ConfigError with the value, the rule and the remedy."""
    for name, value in changes.items():
        if name not in TUNABLE:
            raise ConfigError(f"{name}={value} cannot change during a run; choose from {', '.join(TUNABLE)}")
        if name in PACE and config.locked:
            raise ConfigError(f"{name}={value} does nothing in mode={config.mode}, which waits for all; omit it")
    check_given_rates(changes)
    changed = RunConfig.from_dict({**config.to_dict(), **changes})
    if changed == config:
        if not changes:
            raise ConfigError(f"no setting was given; choose from {', '.join(TUNABLE)}")
        given = ", ".join(f"{name}={value}" for name, value in changes.items())
        raise ConfigError(f"{given} is already in effect; give another value")
    return changed
