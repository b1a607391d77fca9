"""When chips fail and come back.

A *slice* is the smallest part of a machine that a job can do without. An elastic job stands still for `down_s` to go on
without a slice, and for `up_s` to take back those that were repaired, all together every `repair_s`; one that is not
elastic is restarted as a whole. What happens while it stands still anyway is taken along and costs nothing more. The
work of this file grows with failures, never with chips or steps.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from atoll.errors import ConfigError
from atoll.protocol.config import check_choice

Array = np.ndarray[Any, Any]
YEAR_S = 365 * 86_400.0
WEIBULL = 0.7
WEIBULL_MEAN = 1.2658235060572833
"""Of a Weibull law with that shape and scale 1: gamma(1 + 1/0.7)."""

LAWS: dict[str, Callable[[np.random.Generator, int], Array]] = {
    "poisson": lambda chance, count: chance.exponential(size=count),
    "clustered": lambda chance, count: chance.weibull(WEIBULL, size=count) / WEIBULL_MEAN,
    "regular": lambda chance, count: chance.uniform(0.5, 1.5, size=count),
}
"""Times between two failures of one learner, with mean 1. clustered: a failure is soon followed by others (Weibull with
shape 0.7); regular: nearly even."""


@dataclass(frozen=True, kw_only=True)
class Failures:
    """How machines fail, and what that costs a job."""

    mtbi_s: float = YEAR_S
    """Mean time between two interruptions of one chip."""
    law: str = "poisson"
    """One of LAWS."""
    elastic: bool = True
    slice_chips: int = 64
    down_s: float = 18.0
    """To go on without a slice."""
    up_s: float = 13.0
    """To take repaired slices back."""
    repair_s: float = 120.0
    """So often repaired slices come back, all that failed since the last time."""
    restart_s: float = 78.0
    """A job that is not elastic: until it has caught up with where it was."""

    def __post_init__(self) -> None:
        check_choice("law", self.law, tuple(LAWS))
        if not 0 < self.mtbi_s < float("inf"):
            raise ConfigError(f"mtbi={self.mtbi_s:g} s must be above 0")
        for name in ("down_s", "up_s", "repair_s", "restart_s"):
            value = getattr(self, name)
            if not 0 <= value <= self.mtbi_s:
                raise ConfigError(f"{name}={value:g} must be between 0 and the time between two failures of a chip")
        if self.slice_chips < 1:
            raise ConfigError(f"slice_chips={self.slice_chips} must be at least 1")


@dataclass(frozen=True, slots=True)
class Stalls:
    """Of one learner: when it began to stand still, and for how long, in s and in order. They do not overlap."""

    start_s: Array
    length_s: Array
    missing: float
    """Mean share of its chips that were away."""


def stalls(chance: np.random.Generator, failures: Failures, chips: float, horizon_s: float) -> Stalls:
    """What befalls a learner of so many chips from 0 to `horizon_s`; it has been running for long."""
    before_s = failures.repair_s if failures.elastic else failures.restart_s
    failed_s = _failed_s(chance, failures, chips, horizon_s + before_s) - before_s
    if not failures.elastic:
        return _stalls(failed_s, np.full(len(failed_s), failures.restart_s), horizon_s, 0.0)
    back_s = _back_s(failed_s, failures.repair_s, chance.uniform(0, failures.repair_s))
    returns_s = np.unique(back_s)
    at_s = np.concatenate([failed_s, returns_s])
    length_s = np.concatenate([np.full(len(failed_s), failures.down_s), np.full(len(returns_s), failures.up_s)])
    order = np.argsort(at_s, kind="stable")
    away_s = np.clip(back_s, 0.0, horizon_s) - np.clip(failed_s, 0.0, horizon_s)
    missing = min(1.0, float(away_s.sum()) * min(failures.slice_chips / chips, 1.0) / horizon_s)
    return _stalls(at_s[order], length_s[order], horizon_s, missing)


def _back_s(failed_s: Array, repair_s: float, phase_s: float) -> Array:
    """When each of the failed slices comes back."""
    if not repair_s:
        return failed_s
    back_s: Array = np.ceil((failed_s - phase_s) / repair_s) * repair_s + phase_s
    return back_s


def _failed_s(chance: np.random.Generator, failures: Failures, chips: float, horizon_s: float) -> Array:
    """When its chips fail, from 0 on."""
    mean_s = failures.mtbi_s / chips
    found = []
    end_s = 0.0
    while end_s < horizon_s:
        count = int((horizon_s - end_s) / mean_s * 1.05) + 16
        found.append(end_s + np.cumsum(LAWS[failures.law](chance, count)) * mean_s)
        end_s = float(found[-1][-1])
    times_s = np.concatenate(found)
    return times_s[times_s < horizon_s]


def _stalls(at_s: Array, length_s: Array, horizon_s: float, missing: float) -> Stalls:
    """Of these events those that find the learner at work. Which comes next is looked up for all at once."""
    costs = length_s > 0
    at_s = at_s[costs]
    length_s = length_s[costs]
    after = np.searchsorted(at_s, at_s + length_s, side="left").tolist()
    begins = []
    event = 0
    while event < len(after):
        begins.append(event)
        event = after[event]
    start_s = at_s[begins]
    end_s = np.clip(start_s + length_s[begins], 0.0, horizon_s)
    start_s = np.clip(start_s, 0.0, horizon_s)
    seen = end_s > start_s
    return Stalls(start_s[seen], (end_s - start_s)[seen], missing)
