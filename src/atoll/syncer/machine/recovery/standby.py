"""Decides when the syncer of a run is gone, and which role a syncer without the run's term takes (R13).

Silence is timed by the clock of whoever waits, because the store's clock may differ.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Role(Enum):
    """The duty of a syncer process. It follows from the store alone, so every machine can run the same command."""

    LEAD = auto()
    """Take the next term, and merge."""
    STAND_BY = auto()
    """Watch the process that holds the term."""
    PAUSED = auto()
    """Make sites wait, until `atoll resume`."""
    OVER = auto()
    """Send sites away, or exit."""


def role_without_leader(*, is_over: bool, is_paused: bool) -> Role:
    """Return the role of every syncer of a run whose last leader is gone."""
    if is_over:
        return Role.OVER
    return Role.PAUSED if is_paused else Role.LEAD


class Sign(NamedTuple):
    """The newest term in the store, which is the sign of life of its syncer."""

    term: int = 0
    released: bool = True
    """Whether the syncer has ended on purpose."""
    heartbeat: float = 0.0
    """Any number that changes with each heartbeat."""


class Standby:
    """Follows the signs of life of a run's syncer, which counts as gone after `quiet_s` seconds of silence."""

    def __init__(self, quiet_s: float) -> None:
        self._quiet_s = quiet_s
        self._since_s = 0.0
        self.sign = Sign()
        self.is_gone = False
        self.has_seen_heartbeat = False
        """Whether a syncer has proved to be alive. Its first sign may be one that it has left behind."""

    def record_sign(self, sign: Sign, asked_s: float, answered_s: float, *, has_exited: bool = False) -> None:
        """Record the sign that the store has returned. The duration of the request never counts as silence."""
        if sign != self.sign:
            if not sign.released and not self.sign.released:
                self.has_seen_heartbeat = True
            self.sign = sign
            self._since_s = answered_s
        self.is_gone = sign.released or has_exited or asked_s >= self._since_s + self._quiet_s

    def store_failed(self) -> None:
        """Restart the timeout once the store is back, because the syncer may have been cut off too."""
        self.sign = Sign()
        self.is_gone = False
