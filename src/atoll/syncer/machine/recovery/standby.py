"""Decides when the syncer of a run is gone, and whether a standby takes its run over (R13).

Silence is timed by the clock of whoever waits, because the store's clock may differ.
"""

from __future__ import annotations

from typing import NamedTuple


class Sign(NamedTuple):
    """The newest term in the store. heartbeat: any number that changes with each heartbeat."""

    term: int = 0
    released: bool = True
    offered: bool = False
    heartbeat: float = 0.0


class Standby:
    """Follows the signs of life of a run's syncer. quiet_s: the silence after which it counts as gone."""

    def __init__(self, quiet_s: float) -> None:
        self._quiet_s = quiet_s
        self._since_s = 0.0
        self.sign = Sign()
        self.is_gone = self._has_waited = False

    def see(self, sign: Sign, asked_s: float, answered_s: float, *, has_exited: bool = False) -> None:
        """Record an answer of the store. The time that it took never counts as silence."""
        if sign != self.sign:
            self.sign = sign
            self._since_s = answered_s
        self._has_waited |= not sign.released
        self.is_gone = sign.released or has_exited or asked_s >= self._since_s + self._quiet_s

    def store_failed(self) -> None:
        """Give the syncer its full time once the store is back, because it may be cut off too."""
        self.sign = self.sign._replace(heartbeat=-1.0)
        self.is_gone = False

    @property
    def takes_over(self) -> bool:
        """Whether the syncer has failed or was preempted. A standby that starts after a preemption finds a pause."""
        return self.is_gone and (not self.sign.released or (self.sign.offered and self._has_waited))
