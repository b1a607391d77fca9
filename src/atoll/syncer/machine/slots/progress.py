"""Measures the progress of a run against its length in steps, tokens or epochs (R33, R37).

Learners and monitors receive progress as a number from 0 to 1, and never derive it from slot numbers.
"""

from __future__ import annotations

from atoll.protocol.config import EPOCH_DECIMALS, EPOCHS_MAX, RunConfig
from atoll.protocol.messages import Progress
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

UNELECTED_PER_STEP, UNELECTED_MAX = 1 / 300, 0.25
"""Caps on progress until all initial learners have reported, because the first may count tokens in another unit."""
UNMERGED_ROUNDS = 2
"""Rounds of a learner's unmerged work that count toward a budget. Uploads of older work may never arrive."""


class RunProgress:
    """Progress at the newest slot that reached its quorum. The slot at which it reaches 1 is the last."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self.done = 0.0
        """From 0 to 1. Decreases only when the run is extended."""
        self.epochs = 0.0
        """Passes of the whole fleet over the data. Counted in every run, because scripts may loop over epochs."""
        self._first_slot_ns = 0
        self._electing = False

    @property
    def _config(self) -> RunConfig:
        return self._ctx.tuned

    @property
    def _covered(self) -> int:
        """Progress in unstretched slots, for a run whose length is given in steps."""
        return round(self.done * self._config.slots)

    @property
    def stretch(self) -> int:
        """Factor by which slow links lengthen the open slot, capped so that the run ends at its last step."""
        return min(self._ctx.traffic.stretch, self.slots_left or self._ctx.traffic.stretch)

    @property
    def slots_left(self) -> int:
        """Unstretched slots until the end of a run whose length is in steps, and otherwise 0."""
        return self._config.slots - self._covered if self._config.steps else 0

    @property
    def all_epochs_read(self) -> bool:
        """Whether the run's length is in epochs, and the learners have read that many."""
        return 0 < self._config.epochs <= round(self.epochs, EPOCH_DECIMALS)

    def count_passes(self, member: Member, passes: float) -> None:
        """Count a learner's passes over the data. With shared data they add up; otherwise the slowest one counts."""
        new, member.passes = max(0.0, passes - member.passes), max(passes, member.passes)
        epochs = self.epochs + (0.0 if self._roster.is_excluded(member) else new)
        if self._ctx.fleet.private:
            member.epochs = max(member.epochs, self.epochs) + new
            epochs = min((m.epochs for m in self._roster.ready()), default=0.0)
        self.epochs = max(self.epochs, min(epochs, EPOCHS_MAX))

    def reach(self, slot: int, stretch: int, step_ns: int) -> None:
        """Measure the progress at a slot's quorum. step_ns: duration of one step of the run, times the stretch."""
        config, roster = self._config, self._roster
        if config.steps:
            self.done = (self._covered + stretch) / config.slots
            return
        if config.epochs:
            self.done = 1.0 if self.all_epochs_read else self.epochs / config.epochs
            return
        self._first_slot_ns = self._first_slot_ns or self._ctx.now_ns
        missing = any(m.founder and not m.reported_steps for m in roster.present())
        self._electing = missing and self._ctx.now_ns < self._first_slot_ns + config.start_wait_ns
        trained = roster.ended_tokens + sum(map(roster.budget_tokens, roster.with_open())) + self._unmerged(step_ns)
        limit = min(UNELECTED_MAX, slot * config.slot_steps * UNELECTED_PER_STEP) if self._electing else 1.0
        self.done = max(self.done, min(trained / config.tokens, limit))

    def _unmerged(self, step_ns: int) -> float:
        """Return the unmerged tokens that are expected to arrive. Those of offline learners are trained again."""
        timed = [m for m in self._roster.ready() if m.tokens_per_ns]
        lags_ns = [m.unmerged_ns for m in timed]
        # If no upload arrives in time, the run must still reach the final round, which waits for them.
        lag_max_ns = max(UNMERGED_ROUNDS * self._config.interval * step_ns, min(lags_ns, default=0.0))
        speeds = map(self._roster.throughput, timed)
        return sum(speed * min(lag_ns, lag_max_ns) for speed, lag_ns in zip(speeds, lags_ns, strict=True))

    def message(self, member: Member, done: float) -> Progress:
        """Return the progress of a closed slot, with the rates at which this learner extrapolates it.

        It extrapolates a budget by its own tokens alone, because it cannot see whether the others still train.
        """
        slowest = member.passes > 0 and member.epochs <= self.epochs
        factor = self._ctx.traffic.rate_factor
        return Progress(done, *self._rates(member), self._config.length, self.epochs, member.passes, slowest, factor)

    def _rates(self, member: Member) -> tuple[float, float]:
        config = self._config
        if config.steps:
            return self.stretch / config.slots, 1 / (config.steps * member.stride)
        if config.epochs:
            return 0.0, 0.0  # the learner adds its own passes
        per_step = self._roster.token_worth(member) * member.batch_tokens / config.tokens
        per_step = min(per_step, UNELECTED_PER_STEP) if self._electing else per_step
        return per_step * config.slot_steps * member.stride * self.stretch, per_step
