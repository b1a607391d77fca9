"""Decides when the syncer of a run is gone, and whether a standby takes its run over (R13).

Silence is timed by the clock of whoever waits, because the store's clock may differ.
"""

from __future__ import annotations

from typing import NamedTuple


class Sign(NamedTuple):
    """The newest term in the store, which is the sign of life of its syncer."""

    term: int = 0
    released: bool = True
    """Whether the syncer has ended on purpose."""
    offered: bool = False
    """Whether it was preempted, and so wants a standby to continue the run."""
    heartbeat: float = 0.0
    """Any number that changes with each heartbeat."""


class Standby:
    """Follows the signs of life of a run's syncer, which counts as gone after `quiet_s` seconds of silence."""

    def __init__(self, quiet_s: float) -> None:
        self._quiet_s = quiet_s
        self._since_s = 0.0
        self.sign = Sign()
        self.is_gone = False
        self._has_seen_it_running = False

    def record_sign(self, sign: Sign, asked_s: float, answered_s: float, *, has_exited: bool = False) -> None:
        """Record the sign that the store has returned. The duration of the request never counts as silence."""
        if sign != self.sign:
            self.sign = sign
            self._since_s = answered_s
        if not sign.released:
            self._has_seen_it_running = True
        self.is_gone = sign.released or has_exited or asked_s >= self._since_s + self._quiet_s

    def store_failed(self) -> None:
        """Restart the timeout once the store is back, because the syncer may have been cut off too."""
        # No real heartbeat has this value, so the next sign counts as a new one.
        self.sign = self.sign._replace(heartbeat=-1.0)
        self.is_gone = False

    @property
    def takes_over(self) -> bool:
        """Whether the syncer has failed, or was preempted while this standby was already waiting."""
        if not self.is_gone:
            return False
        if not self.sign.released:
            return True
        return self.sign.offered and self._has_seen_it_running
