"""The syncer's slot rules for many runs at once.

The rules are the core's own: `syncer.machine.slots.rules` and `RunConfig.quorum_of`.
`tests/benchmarks/test_goodput_slots.py` hands the events of random virtual worlds to both and compares every slot.

Shapes: R runs, M learners (a session of a learner has a column of its own), P fragments, N slots. `runs` is always an
array of different row numbers, and what is passed beside it has one value for each of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import numpy as np

from atoll.common.state_machine import STEADY_FACTOR, YOUNG
from atoll.protocol.config import Length, RunConfig
from atoll.syncer.machine.slots import rules as slot_rules

Array = np.ndarray[Any, Any]
NEVER = -1


class Averages:
    """`common.state_machine.Average`, one for each element of `shape`."""

    def __init__(self, shape: tuple[int, ...], rate: Array) -> None:
        """rate: weight of a new value, for each run [R]."""
        self._rate = rate
        self.value = np.zeros(shape)
        self.count = np.zeros(shape, np.int64)

    def add_steady(self, at: tuple[Array, ...], value: Array, least: Array | float = 0.0) -> None:
        """Add `value` at the indices `at`. After the first few, values are capped at 4 averages or `least`."""
        old = self.value[at]
        count = self.count[at]
        limited = np.minimum(value, np.maximum(STEADY_FACTOR * old, least))
        value = np.where(count < YOUNG, value, limited)
        self.value[at] = np.where(count == 0, value, old + self._rate[at[0]] * (value - old))
        self.count[at] = count + 1


class Slots:
    """Quorum, grace, closing and participants of every slot.

    The caller passes in events (`joins`, `returns`, `report`, `committed`), sets the current state (`ready`,
    `named`, `busy`, `last`), and then calls `decide`.
    """

    def __init__(self, configs: Sequence[RunConfig], learners: int, steps: int) -> None:
        last_slots = [config.slots_in(Length(steps)) for config in configs]
        runs = len(configs)
        fragments = max(config.fragments for config in configs)
        slots = max(last_slots) + 1
        self._steps = np.array([config.slot_steps for config in configs])
        self._fragments = np.array([config.fragments for config in configs])
        self._locked = np.array([config.locked for config in configs])
        self._overlap = np.array([config.overlap for config in configs])
        self._factor = np.array([config.grace_factor for config in configs])
        self._timeout_ns = np.array([config.liveness_timeout_ns for config in configs])
        self._heartbeat_ns = np.array([config.heartbeat_interval_ns for config in configs])
        self._quorum = np.array([[config.quorum_of(ready) for ready in range(learners + 1)] for config in configs])
        rate = np.array([config.average_rate for config in configs])

        self.ready = np.zeros((runs, learners), bool)
        """[R, M] learners that currently count toward the quorum (R10)."""
        self.named = np.zeros((runs, learners, fragments), np.int64)
        """[R, M, P] the slot that a learner's contribution names; 0: it has none on its way."""
        self.busy = np.zeros((runs, fragments), bool)
        """[R, P] the syncer is still merging or writing this fragment."""
        self.last = np.array(last_slots)
        """[R] no slot after it opens; 0 while the run has not begun."""

        self._clock = np.zeros((runs, learners), np.int64)
        self._run_steps = np.zeros(runs, np.int64)
        self._restarts = np.zeros((runs, learners), bool)
        self._returned_ns = np.zeros((runs, learners), np.int64)
        self._reported_ns = np.full((runs, learners), NEVER)
        self._first_ns = np.full(runs, NEVER)
        self._step_ns = Averages((runs, learners), rate)
        self._quorum_wait = Averages((runs,), rate)
        self._sync = Averages((runs,), rate)

        self.reached = np.zeros(runs, np.int64)
        """[R] newest slot with a quorum, T."""
        self.closed = np.zeros(runs, np.int64)
        self.needed = np.zeros((runs, slots), np.int64)
        """[R, N] effective quorum of each slot. This and the following arrays are results; column 0 is unused."""
        self.quorum_ns = np.full((runs, slots), NEVER)
        self.grace_ns = np.zeros((runs, slots), np.int64)
        self.closed_ns = np.full((runs, slots), NEVER)
        self.ready_then = np.zeros((runs, slots), np.int64)
        """[R, N] number of ready learners when each slot closed."""
        self.participants = np.zeros((runs, slots, learners), bool)

    # ------------------------------------------------------------ events

    def joins(self, runs: Array, learner: Array) -> None:
        """Start a new session's clock at the run's clock."""
        self._clock[runs, learner] = self._run_steps[runs]

    def returns(self, runs: Array, learner: Array, now_ns: Array) -> None:
        """Record that a learner is back, so that its queued reports open no slot."""
        self._restarts[runs, learner] = True
        self._returned_ns[runs, learner] = now_ns

    def report(self, runs: Array, learner: Array, now_ns: Array, new_steps: Array) -> None:
        """Advance a learner's clock by the steps since its last report (R2)."""
        at = (runs, learner)
        restarts = self._restarts[runs, learner]
        timed = (new_steps > 0) & (self._reported_ns[at] != NEVER) & ~restarts
        taken_ns = (now_ns - self._reported_ns[at])[timed] / new_steps[timed]
        self._step_ns.add_steady((runs[timed], learner[timed]), taken_ns)
        self._reported_ns[at] = now_ns

        restarts = restarts & (now_ns < self._returned_ns[at] + self._heartbeat_ns[runs])
        self._restarts[at] = restarts
        new_steps = np.where((self._clock[at] == 0) & (self._run_steps[runs] > 0), 0, new_steps)
        floor = np.where(restarts, 0, self._run_steps[runs])
        clock = slot_rules.clock_after(self._clock[at], new_steps, run_steps=floor, most=np.maximum)
        self._clock[at] = clock
        first = ~restarts & (clock >= floor + self._steps[runs]) & (self._first_ns[runs] == NEVER)
        self._first_ns[runs[first]] = now_ns[first]

    def committed(self, runs: Array, slot: Array, now_ns: Array) -> None:
        """Record that the merge of `slot` was published."""
        self._sync.add_steady(
            (runs,), now_ns - self.closed_ns[runs, slot], self._step_or_timeout_ns(runs, self._kth_step_ns(runs))
        )

    # ------------------------------------------------------------ decisions

    def decide(self, runs: Array, now_ns: Array) -> None:
        """Close and open slots until nothing changes, as the syncer does after each event."""
        while runs.size:
            closed = self._close_due(runs, now_ns)
            opened = self._open_due(runs, now_ns)
            changed = closed | opened
            runs = runs[changed]
            now_ns = now_ns[changed]

    def due_ns(self, runs: Array) -> Array:
        """Return the end of the newest slot's grace window, or NEVER if no slot is in grace."""
        newest = self.reached[runs]
        return cast(
            np.ndarray,
            np.where(self._in_grace(runs), self.quorum_ns[runs, newest] + self.grace_ns[runs, newest], NEVER),
        )

    def _in_grace(self, runs: Array) -> Array:
        return self.reached[runs] > self.closed[runs]

    def _naming(self, runs: Array, slot: Array) -> Array:
        """Return a mask [runs, M] of the learners whose contribution names `slot`."""
        named = self.named[runs, :, slot % self._fragments[runs]]
        answer: Array = slot_rules.takes_part(named, slot[:, None])
        return answer

    def _close_due(self, runs: Array, now_ns: Array) -> Array:
        slot = self.reached[runs]
        ready = self.ready[runs]
        everyone = ready.any(axis=1) & (self._naming(runs, slot) | ~ready).all(axis=1)
        ends = everyone | (now_ns >= self.due_ns(runs)) | self._has_trained_beyond_last_slot(runs)
        due = self._in_grace(runs) & (self.last[runs] > 0) & ends
        if not due.any():
            return cast(np.ndarray, due)
        self._close(runs[due], now_ns[due])
        return cast(np.ndarray, due)

    def _has_trained_beyond_last_slot(self, runs: Array) -> Array:
        """Return where a slot after the last would have its quorum (R5)."""
        slot = self.reached[runs]
        is_last: Array = slot == self.last[runs]
        if not is_last.any():  # Most events come earlier, and need no count of votes.
            return is_last
        return is_last & self._has_quorum(runs, slot + 1)

    def _close(self, runs: Array, now_ns: Array) -> None:
        slot = self.reached[runs]
        self.participants[runs, slot] = self._naming(runs, slot)
        self.closed_ns[runs, slot] = now_ns
        self.ready_then[runs, slot] = self.ready[runs].sum(axis=1)
        self.closed[runs] = slot

    def _votes(self, runs: Array, slot: Array) -> Array:
        clocks = ~self._restarts[runs] & (self._clock[runs] >= (self._run_steps + self._steps)[runs, None])
        locked = (self.named[runs] >= slot[:, None, None]).any(axis=2)
        votes: Array = (self.ready[runs] & np.where(self._locked[runs, None], locked, clocks)).sum(axis=1)
        return votes

    def _needed(self, runs: Array) -> Array:
        return cast(np.ndarray, self._quorum[runs, self.ready[runs].sum(axis=1)])

    def _has_quorum(self, runs: Array, slot: Array) -> Array:
        return cast(np.ndarray, self.ready[runs].any(axis=1) & (self._votes(runs, slot) >= self._needed(runs)))

    def _open_due(self, runs: Array, now_ns: Array) -> Array:
        slot = self.reached[runs] + 1
        busy = self.busy[runs, slot % self._fragments[runs]]
        due: Array = (slot <= self.last[runs]) & ~busy & self._has_quorum(runs, slot)
        if not due.any():
            return due
        runs = runs[due]
        slot = slot[due]
        now_ns = now_ns[due]
        late = self._in_grace(runs)
        self._close(runs[late], now_ns[late])
        self._open(runs, slot, now_ns, self._needed(runs))
        return due

    def _open(self, runs: Array, slot: Array, now_ns: Array, needed: Array) -> None:
        first_ns = np.where(self._first_ns[runs] == NEVER, now_ns, self._first_ns[runs])
        kth_ns = self._kth_step_ns(runs)
        self._quorum_wait.add_steady((runs,), now_ns - first_ns, self._step_or_timeout_ns(runs, kth_ns))
        self.needed[runs, slot] = needed
        self.quorum_ns[runs, slot] = now_ns
        self.grace_ns[runs, slot] = self._grace_ns(runs, kth_ns)
        self.reached[runs] = slot
        self._first_ns[runs] = NEVER
        self._move_clock(runs, needed)

    def _move_clock(self, runs: Array, needed: Array) -> None:
        """Move the run's clock up to that of the quorum, in whole slots (R2)."""
        clocks = self._clock[runs]
        restarts = self._restarts[runs]
        steps = self._steps[runs]
        kth = np.sort(clocks * (self.ready[runs] & ~restarts), axis=1)[np.arange(len(runs)), -needed]
        self._run_steps[runs] = np.where(self._locked[runs], self._run_steps[runs] + steps, kth // steps * steps)
        self._clock[runs] = np.where(restarts, clocks, np.minimum(clocks, self._run_steps[runs, None]))
        self._clock[runs] *= self.ready[runs]

    def _kth_step_ns(self, runs: Array) -> Array:
        """Return the step time of the K-th fastest ready learner, or infinity if none has been timed."""
        timed_learners = self.ready[runs] & (self._step_ns.count[runs] > 0)
        steps_ns = np.sort(np.where(timed_learners, self._step_ns.value[runs], np.inf), axis=1)
        place = np.minimum(self._needed(runs), timed_learners.sum(axis=1))
        kth: Array = steps_ns[np.arange(len(runs)), np.maximum(place, 1) - 1]
        return kth

    def _step_or_timeout_ns(self, runs: Array, kth: Array) -> Array:
        """Return the K-th step time in whole ns, or the liveness timeout where it is unknown."""
        return np.where(np.isinf(kth), self._timeout_ns[runs], np.floor(np.where(np.isinf(kth), 0, kth)))

    def _grace_ns(self, runs: Array, kth: Array) -> Array:
        no_grace = self._locked[runs] | np.isinf(kth)
        waits_ns = self._quorum_wait.value[runs] + self._sync.value[runs]
        factor = self._factor[runs]
        overlap = self._overlap[runs]
        window_ns = slot_rules.grace_ns(
            np.where(no_grace, 0, kth), waits_ns, factor=factor, overlap=overlap, least=np.minimum, most=np.maximum
        )
        return cast(np.ndarray, np.where(no_grace, 0, window_ns).astype(np.int64))
