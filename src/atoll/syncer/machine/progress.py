"""Measures the progress of a run against its length in steps or tokens (R33).

Learners and monitors receive progress as a number from 0 to 1, and never derive it from slot numbers.
"""

from __future__ import annotations

from atoll.protocol.messages import Progress
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.members import Member, Roster

ELECTION_ROUNDS = 2
"""Rounds for which a token budget waits for the first report of every founder."""


class RunProgress:
    """Progress at the newest slot that reached its quorum. The slot at which it reaches 1 is the last."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._config = ctx.config
        self._roster = roster
        self.done = 0.0
        """From 0 to 1. Never decreases."""
        self._per_slot = 0.0 if ctx.config.tokens else 1 / ctx.config.slots

    def reach(self, slot: int, step_ns: int) -> None:
        """Measure the progress at a slot's quorum. step_ns: duration of one step of the run."""
        config = self._config
        if not config.tokens:
            self.done = slot / config.slots
        elif self._unit_is_known(slot):
            trained = self._roster.ended_tokens + sum(map(self._roster.budget_tokens, self._roster.with_open()))
            self.done = min(1.0, max(self.done, trained / config.tokens))
            tokens_per_ns = sum(self._roster.token_worth(m) * m.tokens_per_ns for m in self._roster.ready())
            # Reports that arrive in a burst overstate the speed, and learners never take progress back.
            self._per_slot = min(tokens_per_ns * step_ns * config.slot_steps / config.tokens, 2 * self.done / slot)

    def _unit_is_known(self, slot: int) -> bool:
        """Return False at the start, when one report in another unit could spend the whole budget."""
        missing = any(m.founder and not m.reported_steps for m in self._roster.present())
        return not missing or slot > ELECTION_ROUNDS * self._config.fragments

    def message(self, member: Member, done: float) -> Progress:
        """Return the progress of a closed slot, with the rates at which this learner extrapolates it."""
        return Progress(done, self._per_slot, self._per_slot / (self._config.slot_steps * member.stride))
