"""Decides when to save a checkpoint, and which ones to keep (R39)."""

from __future__ import annotations

from collections.abc import Sequence

KEPT = 4
"""Number of timed checkpoints."""
WAIT_MIN_S, WAIT_MAX_S = 2.0, 600.0
WAIT_SHARE = 0.1
SPARE = 2
"""Free disk space that saving requires, in checkpoints. Merges need one for their new files."""


def wait_s(uptime_s: float) -> float:
    """Return the time until the next checkpoint, which grows with the syncer's uptime."""
    return min(max(WAIT_MIN_S, WAIT_SHARE * uptime_s), WAIT_MAX_S)


def least_useful(slots: Sequence[int]) -> int:
    """Return the index of the checkpoint whose removal leaves the smallest gap relative to its age.

    So gaps grow with age, and there are always recent and old checkpoints. slots: in ascending order.
    """
    before = [0, *slots]

    def gap(index: int) -> float:
        return (slots[index + 1] - before[index]) / max(1, slots[-1] - slots[index])

    return min(range(len(slots) - 1), key=gap, default=0)
