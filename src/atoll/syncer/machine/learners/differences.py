"""Reports sites that keep differing in their data or their learning rate.

Both may differ for a while, because a user changes them by restarting one site after the other.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable

from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

WINDOW_ROUNDS = 2
DATA_WINDOWS = 10
"""Windows in a row in which the data may differ without a notice."""
LR_FACTOR = 1.2
"""Two learning rates differ if one stays above the other's highest by this factor for a whole window."""


class Differences:
    """Compares the learners that train, at the end of each window of a few rounds."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._window = self._data_windows = self._lr_windows = 0
        self._lrs: dict[str, tuple[float, float]] = {}
        """Lowest and highest learning rate of each learner in this window."""
        self._last_low_lr = 0.0
        self._last_ratio = 1.0

    def reported(self, member: Member, lr: float, slot: int) -> None:
        """Record a report. slot: the newest one."""
        if (window := slot // (WINDOW_ROUNDS * self._ctx.config.fragments)) != self._window:
            self._compare_data()
            self._compare_lrs()
            self._window = window
            self._lrs = {}
        if lr > 0:
            lowest, highest = self._lrs.get(member.session.name, (lr, lr))
            self._lrs[member.session.name] = min(lowest, lr), max(highest, lr)

    def _compare_data(self) -> None:
        groups: dict[Hashable, list[str]] = defaultdict(list)
        for member in self._roster.present():
            if member.data is not None:
                groups[member.data].append(member.session.name)
        self._data_windows = self._data_windows + 1 if len(groups) > 1 else 0
        if self._data_windows == DATA_WINDOWS:
            few, *_, most = sorted(groups.values(), key=len)
            self._ctx.notice(
                f"learner {few[0]} has read other data than learner {most[0]} for {DATA_WINDOWS * WINDOW_ROUNDS} "
                "rounds; give all sites the same sources, files and weights, and restart those that you change"
            )

    def _compare_lrs(self) -> None:
        """A schedule passes through the same values on all learners, although a little earlier or later."""
        ready = {member.session.name for member in self._roster.ready()}
        lrs = {name: each for name, each in self._lrs.items() if name in ready}
        high = max(lrs, key=lambda name: lrs[name][0], default="")
        low = min(lrs, key=lambda name: lrs[name][1], default="")
        low_lr, ratio = (lrs[low][1], lrs[high][0] / lrs[low][1]) if lrs else (0.0, 1.0)
        is_catching_up = low_lr > self._last_low_lr and LR_FACTOR < ratio < self._last_ratio
        self._last_low_lr = low_lr
        self._last_ratio = ratio
        if is_catching_up:  # many scripts warm up again when they restart
            return
        self._lr_windows = self._lr_windows + 1 if ratio > LR_FACTOR else 0
        if self._lr_windows == 2:  # in a single window, a learner that joins may have reported only once
            self._ctx.notice(
                f"learner {high} has a learning rate of {lrs[high][0]:.3g}, but learner {low} has {lrs[low][1]:.3g}; "
                "give all scripts the run's original rate (a resumed checkpoint overrides the script's), and lower it "
                "everywhere with `atoll set RUN lr-scale=X`"
            )
