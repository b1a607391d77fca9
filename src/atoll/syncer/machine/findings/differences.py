"""Reports sites that keep differing in their hyperparameters.

They may differ for a while, because a user changes them by restarting one site after the other.
"""

from atoll.protocol.messages import Report
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.findings.hyperparameters import Hyperparameters
from atoll.syncer.machine.learners.members import Member, Roster

WINDOW_ROUNDS = 2


class Differences:
    """Compares the learners that train, at the end of each window of a few rounds."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._window: int | None = None
        self._hyperparameters = Hyperparameters()

    def record_report(self, member: Member, report: Report, newest_slot: int) -> None:
        """Record a learner's hyperparameters. If a new window has begun, first evaluate the one that has ended."""
        window = newest_slot // (WINDOW_ROUNDS * self._ctx.config.fragments)
        if self._window is None:  # A new syncer has nothing to compare yet.
            self._window = window
        if window != self._window:
            self._compare_hyperparameters()
            self._window = window
        self._hyperparameters.record(member.session.name, report)

    def _compare_hyperparameters(self) -> None:
        ready = {member.session.name for member in self._roster.ready()}
        for kind, problem in self._hyperparameters.end_window(ready).items():
            self._ctx.set_problem(kind, problem)
