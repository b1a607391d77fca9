"""Computes goodput over long periods from failure events, without simulating slots.

It applies two of the syncer's rules after each event: the size of the quorum (`RunConfig.quorum_of`), and that slots
follow the K-th fastest learner (R2). A test compares it with `crowd.py`, which simulates every slot.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from atoll.protocol.config import RunConfig
from atoll.syncer.machine.learners.members import IDLE_STEPS
from benchmarks.paper.goodput.failures import Failures, Stalls, stalls

Array = np.ndarray[Any, Any]
FIGURES = ("goodput", "uptime", "pace")
"""goodput: share of the paid chip time that trained. uptime: share of time in which slots went on. pace: slots, as a
share of those that the fastest learner would give if it never failed."""


def figures(
    rng: np.random.Generator,
    config: RunConfig,
    failures: Failures,
    *,
    chips: float,
    speeds: Sequence[float],
    step_s: float,
    horizon_s: float,
) -> Array:
    """Return FIGURES for one period of a run whose learners share `chips` evenly. `speeds` may have any unit.

    Work that is not merged at once is merged later (R7), so all of it counts. In the modes that wait for all, learners
    stand still whenever slots do.
    """
    own_chips = chips / len(speeds)
    learner_stalls = [stalls(rng, failures, own_chips, horizon_s) for _ in speeds]
    missed_s = max(IDLE_STEPS * step_s, config.liveness_timeout_ns / 1e9) - step_s
    classes = np.array(sorted(set(speeds), reverse=True))
    length_s, moving, ready = _stretches(
        learner_stalls, [int((classes == v).argmax()) for v in speeds], missed_s, horizon_s
    )

    quorum = np.array([config.quorum_of(count) for count in range(len(speeds) + 1)])
    enough = moving.cumsum(axis=1) >= quorum[ready][:, None]
    pace = np.where(enough.any(axis=1), classes[enough.argmax(axis=1)], 0.0)
    busy = moving * np.minimum(1.0, pace[:, None] / classes) if config.locked else moving
    missing = float(np.mean([stall.missing for stall in learner_stalls]))
    goodput = (1 - missing) * float(length_s @ busy.sum(axis=1)) / horizon_s / len(speeds)
    uptime = float(length_s @ (pace > 0)) / horizon_s
    return np.array([goodput, uptime, float(length_s @ pace) / horizon_s / float(classes[0])])


def _stretches(
    learner_stalls: list[Stalls], kinds: list[int], missed_s: float, horizon_s: float
) -> tuple[Array, Array, Array]:
    """Return the length [E], the training learners by speed [E, C] and the ready learners [E] between events.

    A learner that stands still counts as ready until it is idle (R10). Slots miss it a step later than it stops: half a
    step before, on average, it ended its last one, and half a step after the next would have been due.
    """
    count = max(kinds) + 1
    at_s = [np.zeros(0)]
    moves = [np.zeros((0, count), np.int64)]
    readies = [np.zeros(0, np.int64)]
    for stall, kind in zip(learner_stalls, kinds, strict=True):
        end_s = stall.start_s + stall.length_s
        long = stall.length_s > missed_s
        one_hot = np.eye(count, dtype=np.int64)[kind]
        for when_s, move, count_ready in (
            (stall.start_s, -1, 0),
            (end_s, 1, 0),
            (stall.start_s[long] + missed_s, 0, -1),
            (end_s[long], 0, 1),
        ):
            at_s.append(when_s)
            moves.append(np.tile(move * one_hot, (len(when_s), 1)))
            readies.append(np.full(len(when_s), count_ready))
    times_s = np.concatenate(at_s)
    order = np.argsort(times_s, kind="stable")
    length_s = np.diff(times_s[order], prepend=0.0, append=horizon_s)
    everyone = np.bincount(kinds, minlength=count)
    moving = np.concatenate([everyone[None], everyone + np.concatenate(moves)[order].cumsum(axis=0)])
    ready = len(kinds) + np.concatenate([[0], np.concatenate(readies)[order].cumsum()])
    return length_s, moving, ready
