"""The learning rate as a function of progress."""

from __future__ import annotations

import math

FLOOR = 0.1


def rate_factor(progress: float, *, warmup: float) -> float:
    """Return the share of the peak learning rate at `progress` (0..1) of the run (R22). Never 0.

    Rises linearly from 10% to 100% during `warmup` (a share of the run), then follows a cosine down to 10%.
    """
    progress = min(max(progress, 0.0), 1.0)
    if progress < warmup:
        return FLOOR + (1 - FLOOR) * progress / warmup
    if warmup >= 1:
        return 1.0
    through = (progress - warmup) / (1 - warmup)
    return FLOOR + (1 - FLOOR) * (1 + math.cos(math.pi * through)) / 2
