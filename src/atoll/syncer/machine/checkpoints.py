"""Decides when to save a checkpoint, and which ones to keep (R39)."""

from __future__ import annotations

from collections.abc import Sequence

KEPT = 5
"""Number of timed checkpoints."""
WAIT_MIN_S, WAIT_MAX_S = 2.0, 600.0
WAIT_SHARE = 0.1
SPARE = 2
"""Free disk space that saving requires, in checkpoints. Merges need one for their new files."""


def wait_s(uptime_s: float) -> float:
    """Return the time until the next checkpoint, which grows with the syncer's uptime."""
    return min(max(WAIT_MIN_S, WAIT_SHARE * uptime_s), WAIT_MAX_S)


def least_useful(slots: Sequence[int]) -> int:
    """Return the index of the checkpoint to remove. slots: in ascending order.

    One from the first half of the run always stays, and so does its successor, which is at least twice as far into the
    run. Of the others, the one goes whose neighbors have the most similar ages, so that gaps grow with age.
    """
    if len(slots) < 4 or 2 * slots[1] <= slots[-1]:
        return 0
    ages = [slots[-1] - slot + max(1, slots[-1] - slots[-2]) for slot in slots]
    first = 2 if slots[1] >= 2 * slots[0] else 1
    return min(range(first, len(slots) - 1), key=lambda index: ages[index - 1] / ages[index + 1])
