"""Reports sites that keep differing in their data.

It may differ for a while, because a user changes it by restarting one site after the other.
"""

from collections import defaultdict
from collections.abc import Hashable

from atoll.protocol.messages import Report
from atoll.protocol.problems import Problem, ProblemKind
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

WINDOW_ROUNDS = 2
DATA_WINDOWS = 10
"""Windows in a row in which the data may differ without being a problem."""
DATA_REMEDY = "give all sites the same sources, files and weights, and restart those that you change"


class Differences:
    """Compares the learners that train, at the end of each window of a few rounds."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._window: int | None = None
        self._data_windows = 0
        """Number of windows in a row in which the data has differed."""

    def record_report(self, member: Member, report: Report, newest_slot: int) -> None:
        """Record a learner's hyperparameters. If a new window has begun, first evaluate the one that has ended."""
        window = newest_slot // (WINDOW_ROUNDS * self._ctx.config.fragments)
        if self._window is None:  # A new syncer has nothing to compare yet.
            self._window = window
        if window != self._window:
            self._compare_data()
            self._window = window

    def _compare_data(self) -> None:
        """Warn once the learners have read different data for DATA_WINDOWS windows in a row."""
        groups: dict[Hashable, list[str]] = defaultdict(list)
        for member in self._roster.present():
            if member.data.identity is not None:
                groups[member.data.identity].append(member.session.name)
        self._data_windows = self._data_windows + 1 if len(groups) > 1 else 0
        are_all_known = all(member.data.identity is not None for member in self._roster.ready())
        if len(groups) == 1 and are_all_known:
            self._ctx.set_problem(ProblemKind.OTHER_DATA, None)
        elif self._data_windows == DATA_WINDOWS:
            few, *_, most = sorted(groups.values(), key=len)
            rounds = DATA_WINDOWS * WINDOW_ROUNDS
            cause = f"learner {few[0]} has read other data than learner {most[0]} for {rounds} rounds"
            self._ctx.set_problem(ProblemKind.OTHER_DATA, Problem(cause, DATA_REMEDY, kind=ProblemKind.OTHER_DATA))
