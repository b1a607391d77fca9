"""Distinguishes the checkpoints of a fork's loops from those of related runs (R54).

Atoll sees neither the folder nor the format of a loop's checkpoint, only the number that it passes as `resumed_step`.
So the loops of a fork add an offset to their numbers. The Trainer and Lightning mark their folders instead.
"""

from __future__ import annotations

import zlib

from atoll.protocol.config import STEPS_MAX, RunConfig

SPACING_STEPS = 10_000_000
"""Offsets are multiples of this, so that a number still shows its step."""
CHOICES = 50
"""Offsets from which a fork's id picks one, so that two forks of one run rarely have the same."""


def _end_of_numbers(config: RunConfig, highest_step: int) -> int:
    """Return the first multiple of the spacing that is at least half a spacing above the run's numbers."""
    return config.checkpoint_offset + (round(highest_step / SPACING_STEPS) + 1) * SPACING_STEPS


def offset_of_fork(parent: RunConfig, highest_step: int, run_id: str) -> int:
    """Return the offset of the fork with this id. `highest_step` is the parent's, without its offset."""
    spacings = 1 + zlib.crc32(run_id.encode()) % CHOICES  # At least one, because the parent trains on.
    return min(_end_of_numbers(parent, highest_step) + spacings * SPACING_STEPS, STEPS_MAX)


def offset_conflict(config: RunConfig, highest_step: int, resumed_step: int) -> str | None:
    """Return why the checkpoint that a loop has resumed cannot be this run's, with a remedy; None if it can."""
    end = _end_of_numbers(config, highest_step)
    if config.checkpoint_offset <= resumed_step < end:
        return None
    return (
        f"this site has resumed checkpoint {resumed_step:,}, but this run's are numbered from "
        f"{config.checkpoint_offset:,} to {end - 1:,}; it must not write beside another run's files, so give the "
        "script an empty folder. If this run has saved the checkpoint, number checkpoints by learner.checkpoint_step"
    )
