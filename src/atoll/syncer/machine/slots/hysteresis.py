"""Keeps a setting that follows noisy measurements from oscillating."""

from __future__ import annotations

SPARE = 1.3
"""Factor by which links or cores must be faster than necessary before their load rises."""
CALM_ROUNDS = 2
CALM_ROUNDS_MAX = 64


class Hysteresis:
    """Higher values mean less load. The value rises after a round of overload, and falls after calm rounds."""

    def __init__(self, round_slots: int) -> None:
        self._round_slots = round_slots
        self._calm_rounds = CALM_ROUNDS
        self._above: list[int] = []
        self._below: list[int] = []
        self._slots_since_fall: int | None = None

    def next(self, value: int, needed: int, ample: int, *, at_once: bool = False) -> int:
        """Return the value for the next slot. needed: the least that works. ample: the least with room to spare."""
        self._above = [*self._above, needed] if needed > value else []
        self._below = [*self._below, ample] if ample < value else []
        since = self._slots_since_fall = None if self._slots_since_fall is None else self._slots_since_fall + 1
        if len(self._above) >= (1 if at_once else self._round_slots):
            if since is not None:
                soon = since < CALM_ROUNDS_MAX * self._round_slots
                self._calm_rounds = min(2 * self._calm_rounds, CALM_ROUNDS_MAX) if soon else CALM_ROUNDS
            value = min(self._above)
            self._above = []
            self._slots_since_fall = None
        elif len(self._below) >= self._calm_rounds * self._round_slots:
            value = max(self._below)
            self._below = []
            self._slots_since_fall = 0
        return value
