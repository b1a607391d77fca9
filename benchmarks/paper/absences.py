"""Random absences of learners.

A learner comes back with fresh moments of its optimizer, as a real one does. A data-parallel job meets the same
failures. Elastic, it stands still for a moment, goes on without the learner that failed, and stands still again to take
it back; synchronous, it waits until all are there and catches up. All times are counted in steps of a learner.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from atoll.errors import ConfigError
from simulator.world import World

CHANGE_STEPS = 2
"""An elastic job stands still so long when it loses a learner, and when it gets one back."""
RESTART_STEPS = 10
"""A synchronous one, after all are back, until it has caught up with where it was."""

Failures = list[tuple[float, int]]
"""(when, who), in order."""


@dataclass(frozen=True, kw_only=True)
class Law:
    """How learners fail."""

    every: float
    """Mean steps between two failures of one learner (Poisson)."""
    away: int
    """Steps until it is back."""

    def __post_init__(self) -> None:
        if not 1 <= self.every < float("inf"):
            raise ConfigError(f"every={self.every:g} must be at least 1 step")
        if self.away < 1:
            raise ConfigError(f"away={self.away} must be at least 1 step")


def failures(law: Law, learners: int, steps: float, seed: int) -> Failures:
    """Nobody fails while it is away, and never all at once: somebody must hold the model."""
    chance = random.Random(f"failing/{seed}")
    drawn = []
    for learner in range(learners):
        at = chance.expovariate(1 / law.every)
        while at < steps:
            drawn.append((at, learner))
            at += law.away + chance.expovariate(1 / law.every)
    kept: Failures = []
    for at, learner in sorted(drawn):
        if sum(at < before + 2 * law.away for before, _ in kept) < learners - 1:
            kept.append((at, learner))
    return kept


def crashes(befell: Failures, law: Law, steps: int, step_ns: int) -> Callable[[World], None]:
    """What brings these failures about in a world whose learners take `step_ns` for each of `steps`."""

    def disturb(world: World) -> None:
        for at, learner in befell:
            if at < steps - law.away:
                world.at(int(at * step_ns), partial(_crash, world, f"l{learner}", int(law.away * step_ns)))

    return disturb


def _crash(world: World, name: str, back_after_ns: int) -> None:
    if name in world.agents and world.agents[name].alive:
        world.crash(name, back_after_ns=back_after_ns)


Steps = list[tuple[int, tuple[int, ...]]]
"""Of a data-parallel job: when a step was made, and whose batches were in it."""


def elastic(befell: Failures, law: Law, learners: int, steps: int) -> Steps:
    """Of a job that goes on with those who are there. It is watched for 3 times as long as `steps` should take."""
    changes = {int(at) + extra for at, _ in befell for extra in range(CHANGE_STEPS)}
    changes |= {int(at) + law.away + extra for at, _ in befell for extra in range(CHANGE_STEPS)}
    made = []
    for at in range(3 * steps):
        away = {learner for began, learner in befell if began <= at < began + law.away}
        if at not in changes:
            made.append((at, tuple(i for i in range(learners) if i not in away)))
    return made


def synchronous(befell: Failures, law: Law, learners: int, steps: int) -> Steps:
    """The same of a job that waits for all."""
    stands = {int(at) + extra for at, _ in befell for extra in range(law.away + RESTART_STEPS)}
    everyone = tuple(range(learners))
    return [(at, everyone) for at in range(3 * steps) if at not in stands]
