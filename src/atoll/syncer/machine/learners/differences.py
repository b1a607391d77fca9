"""Reports sites that keep differing in their data or their learning rate.

Both may differ for a while, because a user changes them by restarting one site after the other.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable

from atoll.protocol.problems import Problem, ProblemKind
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

WINDOW_ROUNDS = 2
DATA_WINDOWS = 10
"""Windows in a row in which the data may differ without being a problem."""
LR_FACTOR = 1.2
"""Learning rates differ if one learner's lowest rate in a window exceeds another's highest rate by this factor."""
DATA_REMEDY = "give all sites the same sources, files and weights, and restart those that you change"
LR_REMEDY = (
    "give all scripts the run's original rate (a resumed checkpoint overrides the script's), and lower it everywhere "
    "with `atoll set RUN lr-scale=X`"
)


class Differences:
    """Compares the learners that train, at the end of each window of a few rounds."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._window: int | None = None
        self._data_windows = 0
        """Number of windows in a row in which the data has differed."""
        self._lr_windows = 0
        """Number of windows in a row in which the learning rates have differed."""
        self._lrs: dict[str, tuple[float, float]] = {}
        """Lowest and highest learning rate of each learner in this window."""
        self._last_low_lr = 0.0
        self._last_ratio = 1.0

    def record_report(self, member: Member, lr: float, newest_slot: int) -> None:
        """Record a learner's learning rate. If a new window has begun, first evaluate the one that has ended."""
        window = newest_slot // (WINDOW_ROUNDS * self._ctx.config.fragments)
        if self._window is None:  # A new syncer has nothing to compare yet.
            self._window = window
        if window != self._window:
            self._compare_data()
            self._compare_lrs()
            self._window = window
            self._lrs = {}
        if lr > 0:
            lowest, highest = self._lrs.get(member.session.name, (lr, lr))
            self._lrs[member.session.name] = min(lowest, lr), max(highest, lr)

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

    def _compare_lrs(self) -> None:
        """Warn if one learner's lowest rate in a window keeps exceeding another's highest.

        Ranges are compared because learners pass through the same schedule a little earlier or later.
        """
        ready = {member.session.name for member in self._roster.ready()}
        lowest = {name: lr for name, (lr, _) in self._lrs.items() if name in ready}
        highest = {name: lr for name, (_, lr) in self._lrs.items() if name in ready}
        low_lr = 0.0
        ratio = 1.0
        if lowest:
            high_learner = max(lowest, key=lowest.__getitem__)
            low_learner = min(highest, key=highest.__getitem__)
            low_lr = highest[low_learner]
            ratio = lowest[high_learner] / low_lr
        is_catching_up = low_lr > self._last_low_lr and LR_FACTOR < ratio < self._last_ratio
        self._last_low_lr = low_lr
        self._last_ratio = ratio
        if is_catching_up:  # Many scripts warm up again when they restart.
            return
        self._lr_windows = self._lr_windows + 1 if ratio > LR_FACTOR else 0
        has_enough_reports = len(lowest) > 1 or len(ready) == 1
        if ratio <= LR_FACTOR and has_enough_reports:
            self._ctx.set_problem(ProblemKind.LEARNING_RATE, None)
        elif self._lr_windows == 2:  # In a single window, a learner that joins may have reported only once.
            cause = (
                f"learner {high_learner} has a learning rate of {lowest[high_learner]:.3g}, "
                f"but learner {low_learner} has {low_lr:.3g}"
            )
            self._ctx.set_problem(ProblemKind.LEARNING_RATE, Problem(cause, LR_REMEDY, kind=ProblemKind.LEARNING_RATE))
