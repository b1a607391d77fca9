"""Simulates many learners, slot by slot.

In `decoupled` no learner ever waits, so when each of them ends its steps is known before the first slot. `Slots` then
decides with the core's rules. Links carry everything in time here; `python -m tests.simulation run` looks at links.

Shapes: R runs side by side, M learners, E events in the order of their times.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from atoll.protocol.config import RunConfig
from atoll.syncer.machine.learners.members import IDLE_STEPS
from benchmarks.paper.goodput.failures import Failures, stalls
from benchmarks.paper.goodput.slots import NEVER, Slots

Array = np.ndarray[Any, Any]
S = 1e9
EARLY = 0.1
"""Share of a step by which a slot may close early. Learners announce their work that much sooner (R4)."""
STEP_MIN = 0.05
"""No step is shorter than this share of its mean, whatever the variance."""
SETTLED = 0.1
"""Share of the slots at the beginning that is not measured."""


@dataclass(frozen=True, kw_only=True)
class Crowd:
    """The learners of a run."""

    speeds: tuple[float, ...]
    """Steps in the time of one step of a learner of speed 1."""
    variance: float = 0.1
    """Standard deviation of a step's time, as a share of it."""
    step_s: float = 1.0
    """Step time of a learner of speed 1."""
    failures: Failures | None = None
    chips: float = 0.0
    """Total chips of all learners."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Results, with one entry per run [R]."""

    pace: Array
    """Slots for each `slot_steps` steps of the fastest learner, if it never failed."""
    participation: Array
    """Mean over slots of participants / ready."""


def run(crowd: Crowd, configs: Sequence[RunConfig], run_steps: int, *, seed: int, ahead: bool = True) -> Outcome:
    """Simulate each config in `decoupled` mode, all with the same random events.

    ahead: learners announce before a slot closes, as Atoll's do (R4). Otherwise, as in the paper, a slot includes every
    learner that has finished a step since the previous slot closed.
    """
    rng = np.random.default_rng(seed)
    slots = Slots(configs, len(crowd.speeds), run_steps)
    steps = int(run_steps * 1.1) + IDLE_STEPS
    at_ns, who, stepped = _events(rng, crowd, configs[0], steps)
    announcements = _Announcements(slots, crowd, configs, ahead=ahead)
    slots.ready[:] = True
    runs = np.arange(len(configs))
    step_counts = np.zeros(len(crowd.speeds), np.int64)
    for now, learner, steps_ended in zip(at_ns.tolist(), who.tolist(), stepped.tolist(), strict=True):
        _close_expired_slots(slots, runs, now)
        now_ns = np.full(len(runs), now)
        learner_per_run = np.full(len(runs), learner)
        slots.ready[:, learner] = steps_ended > 0
        if steps_ended:
            step_counts[learner] += 1
            announcements.boundary(runs, learner_per_run, now_ns)
            due = step_counts[learner] % announcements.slot_steps == 0
            slots.report(runs[due], learner_per_run[due], now_ns[due], announcements.slot_steps[due])
            if not ahead:
                announcements.reported(runs, learner_per_run)
        slots.decide(runs, now_ns)
        if (slots.closed >= slots.last).all():
            break
    return _outcome(slots, crowd, announcements.slot_steps)


def _events(rng: np.random.Generator, crowd: Crowd, config: RunConfig, steps: int) -> tuple[Array, Array, Array]:
    """Return the events' times, learners and kinds, each [E]. Kind 1 ends a step, and kind 0 makes a learner idle."""
    at_s = []
    who = []
    kind = []
    idle_s = max(IDLE_STEPS * crowd.step_s, config.liveness_timeout_ns / S)
    slowest = min(crowd.speeds)
    for learner, speed in enumerate(crowd.speeds):
        count = int(steps * speed / slowest)
        took_s = np.maximum(STEP_MIN, rng.normal(1.0, crowd.variance, count)) * crowd.step_s / speed
        ends_s = np.cumsum(took_s) + rng.uniform(0, crowd.step_s)
        if crowd.failures is not None:
            learner_stalls = stalls(rng, crowd.failures, crowd.chips / len(crowd.speeds), 2 * float(ends_s[-1]))
            worked_s = learner_stalls.start_s - np.cumsum(learner_stalls.length_s) + learner_stalls.length_s
            lost_s = np.concatenate([[0.0], np.cumsum(learner_stalls.length_s)])
            ends_s = ends_s + lost_s[np.searchsorted(worked_s, ends_s)]
        silent = np.flatnonzero(np.diff(ends_s) > idle_s)
        at_s += [ends_s, ends_s[silent] + idle_s]
        who.append(np.full(count + len(silent), learner))
        kind += [np.ones(count, np.int64), np.zeros(len(silent), np.int64)]
    at_ns = (np.concatenate(at_s) * S).astype(np.int64)
    order = np.argsort(at_ns, kind="stable")
    return at_ns[order], np.concatenate(who)[order], np.concatenate(kind)[order]


def _close_expired_slots(slots: Slots, runs: Array, now: int) -> None:
    """Close the slots whose grace windows end by `now`."""
    while True:
        due_ns = slots.due_ns(runs)
        due = (due_ns != NEVER) & (due_ns <= now)
        if not due.any():
            return
        slots.decide(runs[due], due_ns[due])


class _Announcements:
    """Tracks the slots for which learners have announced their work."""

    def __init__(self, slots: Slots, crowd: Crowd, configs: Sequence[RunConfig], *, ahead: bool) -> None:
        self._slots = slots
        self._ahead = ahead
        self._fragments = np.array([config.fragments for config in configs])
        self.slot_steps = np.array([config.slot_steps for config in configs])
        self._step_ns = crowd.step_s * S / np.array(crowd.speeds)
        self._step_deviation = crowd.variance

    def boundary(self, runs: Array, who: Array, now_ns: Array) -> None:
        """Announce work for every slot that is expected to close before the learner's next step ends (R4)."""
        if not self._ahead:
            return
        slots = self._slots
        closed = self._slots.closed[runs]
        step_ns = self._step_ns[who]
        window_start = np.maximum(closed - 8, 0)
        since_ns = np.where(window_start > 0, slots.closed_ns[runs, window_start], 0)
        closed_ns = np.where(closed > 0, slots.closed_ns[runs, closed], 0)
        interval_ns = np.where(closed > 0, (closed_ns - since_ns) / np.maximum(closed - window_start, 1), step_ns)
        until_ns = now_ns + step_ns * (1 + EARLY + 2 * self._step_deviation)
        for ahead in range(1, int(self._fragments.max()) + 1):
            soon = (closed_ns + ahead * interval_ns <= until_ns) | (ahead == 1) & (self.slot_steps == 1)
            soon &= ahead <= self._fragments[runs]
            if not soon.any():
                return
            self._announce(runs[soon], who[soon], closed[soon] + ahead)

    def reported(self, runs: Array, who: Array) -> None:
        """Add a learner's newest step to the slot that is open or in grace, as in the paper."""
        self._announce(runs, who, self._slots.closed[runs] + 1)

    def _announce(self, runs: Array, who: Array, slot: Array) -> None:
        self._slots.named[runs, who, slot % self._fragments[runs]] = slot


def _outcome(slots: Slots, crowd: Crowd, slot_steps: Array) -> Outcome:
    runs = np.arange(len(slots.last))
    first = np.maximum(1, (slots.closed * SETTLED).astype(np.int64))
    took_s = (slots.closed_ns[runs, slots.closed] - slots.closed_ns[runs, first]) / S
    pace = (slots.closed - first) * slot_steps * crowd.step_s / max(crowd.speeds) / took_s
    number = np.arange(slots.closed_ns.shape[1])
    measured = (number > first[:, None]) & (number <= slots.closed[:, None])
    share = np.minimum(1.0, slots.participants.sum(axis=2) / np.maximum(slots.ready_then, 1))
    return Outcome(pace, (share * measured).sum(axis=1) / measured.sum(axis=1))


def with_quorum(config: RunConfig, quorum: int, *, grace: bool) -> RunConfig:
    """Return the config with another quorum, with or without a grace window."""
    return replace(config, quorum=quorum, grace_factor=config.grace_factor if grace else 0.0)


def locked_goodput(rng: np.random.Generator, crowd: Crowd, slots: int, slot_steps: int) -> tuple[float, float]:
    """Return goodput and pace in `streaming` mode with overlap 0, where each slot waits for its slowest learner."""
    speeds = np.array(crowd.speeds)
    took = np.maximum(STEP_MIN, rng.normal(1.0, crowd.variance, (slots, slot_steps, len(speeds)))) / speeds
    worked = took.sum(axis=1)
    lasted = worked.max(axis=1)
    return float(worked.mean() / lasted.mean()), float(slot_steps / float(np.max(speeds)) / lasted.mean())
