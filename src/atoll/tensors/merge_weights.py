"""Normalizes the weights of a merge. syncer/machine/weights/weighting.py chooses them."""

from __future__ import annotations

import math
from collections.abc import Sequence

from atoll.errors import ConfigError


def normalised(weights: Sequence[float]) -> list[float]:
    """Return w_l / (w_0 + w_1 + ...). Every weight must be finite and positive."""
    total = 0.0
    for index, value in enumerate(weights):
        if not (math.isfinite(value) and value > 0):
            raise ConfigError(f"weight {value} of contribution {index} must be finite and above 0; refuse it")
        total = total + value
    if not math.isfinite(total):
        raise ConfigError(f"the {len(weights)} weights add up to {total}; refuse the largest")
    return [value / total for value in weights]
