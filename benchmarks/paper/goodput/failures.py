"""Simulates when chips fail and return.

A *slice* is the smallest part of a machine that a job can do without. An elastic job stalls for `down_s` to drop a
slice, and for `up_s` to add the repaired ones, which return together every `repair_s`. Any other job restarts as a
whole. Events during a stall cost nothing extra. The simulation's time grows with failures, not with chips or steps.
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
"""Mean of a Weibull distribution with that shape and scale 1: gamma(1 + 1/0.7)."""

LAWS: dict[str, Callable[[np.random.Generator, int], Array]] = {
    "poisson": lambda rng, count: rng.exponential(size=count),
    "clustered": lambda rng, count: rng.weibull(WEIBULL, size=count) / WEIBULL_MEAN,
    "regular": lambda rng, count: rng.uniform(0.5, 1.5, size=count),
}
"""Times between two failures of one learner, with mean 1. clustered: a failure is soon followed by others (Weibull with
shape 0.7); regular: nearly even."""


@dataclass(frozen=True, kw_only=True)
class Failures:
    """The failure rate of chips, and the time that a job loses to each failure."""

    mtbi_s: float = YEAR_S
    """Mean time between two interruptions of one chip."""
    law: str = "poisson"
    """One of LAWS."""
    elastic: bool = True
    slice_chips: int = 64
    down_s: float = 18.0
    """Stall while an elastic job drops a slice."""
    up_s: float = 13.0
    """Stall while an elastic job adds repaired slices."""
    repair_s: float = 120.0
    """Interval at which all repaired slices return together."""
    restart_s: float = 78.0
    """Time for a job that is not elastic to restart and redo its lost work."""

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
    """Start times and lengths of one learner's stalls, in order. They do not overlap."""

    start_s: Array
    length_s: Array
    missing: float
    """Mean share of its chips that were away."""


def stalls(rng: np.random.Generator, failures: Failures, chips: float, horizon_s: float) -> Stalls:
    """Draw the stalls from 0 to `horizon_s` of a learner with this many chips, in a steady state."""
    before_s = failures.repair_s if failures.elastic else failures.restart_s
    failed_s = _draw_failure_times_s(rng, failures, chips, horizon_s + before_s) - before_s
    if not failures.elastic:
        return _stalls_from_events(failed_s, np.full(len(failed_s), failures.restart_s), horizon_s, 0.0)
    back_s = _return_times_s(failed_s, failures.repair_s, rng.uniform(0, failures.repair_s))
    returns_s = np.unique(back_s)
    at_s = np.concatenate([failed_s, returns_s])
    length_s = np.concatenate([np.full(len(failed_s), failures.down_s), np.full(len(returns_s), failures.up_s)])
    order = np.argsort(at_s, kind="stable")
    away_s = np.clip(back_s, 0.0, horizon_s) - np.clip(failed_s, 0.0, horizon_s)
    missing = min(1.0, float(away_s.sum()) * min(failures.slice_chips / chips, 1.0) / horizon_s)
    return _stalls_from_events(at_s[order], length_s[order], horizon_s, missing)


def _return_times_s(failed_s: Array, repair_s: float, phase_s: float) -> Array:
    """Return the time at which each failed slice returns."""
    if not repair_s:
        return failed_s
    back_s: Array = np.ceil((failed_s - phase_s) / repair_s) * repair_s + phase_s
    return back_s


def _draw_failure_times_s(rng: np.random.Generator, failures: Failures, chips: float, horizon_s: float) -> Array:
    """Draw the times at which a learner's chips fail, starting at 0."""
    mean_s = failures.mtbi_s / chips
    batches = []
    end_s = 0.0
    while end_s < horizon_s:
        count = int((horizon_s - end_s) / mean_s * 1.05) + 16
        batches.append(end_s + np.cumsum(LAWS[failures.law](rng, count)) * mean_s)
        end_s = float(batches[-1][-1])
    times_s = np.concatenate(batches)
    return times_s[times_s < horizon_s]


def _stalls_from_events(at_s: Array, length_s: Array, horizon_s: float, missing: float) -> Stalls:
    """Return the stalls that these events cause. An event during an earlier stall causes none."""
    has_cost = length_s > 0
    at_s = at_s[has_cost]
    length_s = length_s[has_cost]
    next_event = np.searchsorted(at_s, at_s + length_s, side="left").tolist()
    begins = []
    event = 0
    while event < len(next_event):
        begins.append(event)
        event = next_event[event]
    start_s = at_s[begins]
    end_s = np.clip(start_s + length_s[begins], 0.0, horizon_s)
    start_s = np.clip(start_s, 0.0, horizon_s)
    in_horizon = end_s > start_s
    return Stalls(start_s[in_horizon], (end_s - start_s)[in_horizon], missing)
