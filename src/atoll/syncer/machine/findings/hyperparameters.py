"""Finds the hyperparameters in which sites keep differing.

Learners pass through the same schedule a little earlier or later. So the *range* of each value within a window of a few
rounds is compared, and two ranges that do not overlap are a *gap*. A gap counts if it lasts for two windows, and either
both values stand still, or they follow a schedule and are far apart.
"""

import re
from collections.abc import Container, Iterator
from math import isclose
from typing import NamedTuple

from atoll.protocol.messages import Report
from atoll.protocol.plan import NEW_RECIPE_COMMAND
from atoll.protocol.problems import Problem, ProblemKind

RATES = re.compile(r"learning rate|(\w+_)?lr")
FAR_FACTOR = 1.2
ROUNDING = 1e-6
KEYS_MAX = 1024
NAMED_MAX = 4
KINDS = (ProblemKind.LEARNING_RATE, ProblemKind.OPTIMIZER)
REMEDY = (
    f"correct the wrong site's config, which may have missed an edit, and run {NEW_RECIPE_COMMAND}. After a mere "
    "restart, its checkpoint would override the config"
)


class Key(NamedTuple):
    """A hyperparameter of one group of parameters. The group's name is empty for the whole model."""

    group: str
    name: str

    @property
    def kind(self) -> ProblemKind:
        return ProblemKind.LEARNING_RATE if RATES.fullmatch(self.name) else ProblemKind.OPTIMIZER


LEARNING_RATE = Key("", "learning rate")
"""The highest rate of all groups."""
GROUP_RATE = "lr"


class Value(NamedTuple):
    """A number or a text, so that both can be ordered."""

    number: float = 0.0
    text: str = ""

    def __str__(self) -> str:
        return self.text or f"{self.number:.6g}"


class Range(NamedTuple):
    """The lowest and the highest value of one learner in a window."""

    low: Value
    high: Value
    learner: str


class Gap(NamedTuple):
    """Two ranges that do not overlap."""

    below: Range
    above: Range

    @property
    def ratio(self) -> float:
        """The factor between the ranges; 1 for values that have no ratio."""
        low = self.below.high.number
        return self.above.low.number / low if low > 0 else 1.0

    @property
    def is_steady(self) -> bool:
        return all(side.low == side.high for side in self)

    def continues(self, earlier: Gap) -> bool:
        """Return whether this gap confirms the one in the window before."""
        if self.is_steady and self == earlier:
            return True
        # Many scripts warm up again when they restart.
        is_catching_up = self.below.high > earlier.below.high and self.ratio < earlier.ratio
        is_far = min(self.ratio, earlier.ratio) > FAR_FACTOR
        return is_far and not is_catching_up

    def describe(self, key: Key) -> str:
        if key == LEARNING_RATE or key.name == GROUP_RATE:
            high = f"a learning rate of {self.above.low.number:.3g}"
            low = f"{self.below.high.number:.3g}"
        else:
            high = f"{key.name}={self.above.low}"
            low = str(self.below.high)
        where = f" (in the group of {key.group})" if key.group else ""
        return f"learner {self.above.learner} has {high}, but learner {self.below.learner} has {low}{where}"


class Hyperparameters:
    """Collects the values of a window, and compares them at its end."""

    def __init__(self) -> None:
        self._ranges: dict[str, dict[Key, Range]] = {}
        """The ranges in this window, by learner."""
        self._gaps: dict[Key, Gap] = {}
        """The gaps in the last window."""
        self._named: dict[ProblemKind, set[str]] = {kind: set() for kind in KINDS}
        """The hyperparameters in the current problem of each kind."""

    def record(self, learner: str, report: Report) -> None:
        """Widen a learner's ranges by the values in its report."""
        for key, value in _values_in(report):
            ranges = self._ranges.setdefault(learner, {})
            known = ranges.get(key)
            if known is not None:
                ranges[key] = Range(min(known.low, value), max(known.high, value), learner)
            elif len(ranges) < KEYS_MAX:
                ranges[key] = Range(value, value, learner)

    def end_window(self, ready: set[str]) -> dict[ProblemKind, Problem | None]:
        """Return the problems that have begun or changed, and None for those that have ended."""
        earlier = self._gaps
        self._gaps = dict(self._find_gaps(ready))
        has_enough_reports = len(ready & self._ranges.keys()) > 1 or len(ready) == 1
        self._ranges = {}
        changes: dict[ProblemKind, Problem | None] = {}
        for kind in KINDS:
            gaps = {key: gap for key, gap in self._gaps.items() if key.kind is kind}
            lasting = {key: gap for key, gap in gaps.items() if key in earlier and gap.continues(earlier[key])}
            names = {key.name for key in lasting}
            may_last = any(gap.is_steady or gap.ratio > FAR_FACTOR for gap in gaps.values())
            if names and names != self._named[kind]:
                self._named[kind] = names
                changes[kind] = Problem(_describe(lasting), REMEDY, kind=kind)
            elif not may_last and has_enough_reports:
                self._named[kind] = set()
                changes[kind] = None
        return changes

    def _find_gaps(self, ready: Container[str]) -> Iterator[tuple[Key, Gap]]:
        by_key: dict[Key, list[Range]] = {}
        for learner, ranges in sorted(self._ranges.items()):
            if learner in ready:
                for key, own in ranges.items():
                    by_key.setdefault(key, []).append(own)
        for key, all_ranges in sorted(by_key.items()):
            below = min(all_ranges, key=lambda own: own.high)
            above = max(all_ranges, key=lambda own: own.low)
            is_equal = below.high.text == above.low.text and isclose(
                below.high.number, above.low.number, rel_tol=ROUNDING
            )
            if below.high < above.low and not is_equal:
                yield key, Gap(below, above)


def _values_in(report: Report) -> Iterator[tuple[Key, Value]]:
    if report.lr > 0:
        yield LEARNING_RATE, Value(report.lr)
    for group, values in report.hyperparameters:
        for name, value in values:
            yield Key(group, name), Value(text=value) if isinstance(value, str) else Value(value)


def _describe(gaps: dict[Key, Gap]) -> str:
    """Name each hyperparameter once, although it may differ in several groups."""
    # A site's highest rate may be that of a group that agrees, so the groups show the true difference.
    group_rates = [key for key in gaps if key.name == GROUP_RATE]
    if group_rates:
        widest = max(group_rates, key=lambda key: gaps[key].ratio)
        return gaps[widest].describe(widest)
    if LEARNING_RATE in gaps:
        return gaps[LEARNING_RATE].describe(LEARNING_RATE)
    by_name: dict[str, str] = {}
    for key, gap in gaps.items():
        by_name.setdefault(key.name, gap.describe(key))
    return ". Also, ".join(list(by_name.values())[:NAMED_MAX])
