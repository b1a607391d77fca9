"""A *sketch* is a short random projection of a delta. Two sketches have nearly the cosine of their deltas.

`kernels.sketch` computes that of a range. The projection is linear, so the sketches of ranges and shards add up.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import shake_128

import numpy as np

from atoll.tensors.kernels_numpy import SKETCH_VALUES

SKETCH_BYTES = 4 * SKETCH_VALUES


def range_signs(shard: int, index: int) -> np.ndarray:
    """Return random signs for the sketch of one range. Without them, a pattern that all ranges share would dominate."""
    drawn = np.frombuffer(shake_128(b"%d %d" % (shard, index)).digest(SKETCH_VALUES), dtype=np.uint8)
    return np.where(drawn & 1, np.float32(1), np.float32(-1))


def combined(parts: Iterable[np.ndarray]) -> np.ndarray:
    """Return the sketch of a whole from those of its parts, fp32 [SKETCH_VALUES]."""
    with np.errstate(over="ignore", invalid="ignore"):
        return sum(parts, np.zeros(SKETCH_VALUES, dtype=np.float32))


def direction(parts: Iterable[bytes]) -> np.ndarray | None:
    """Return the unit vector of a sketch that is given in parts; None if it is missing, zero or not finite."""
    whole = combined(np.frombuffer(part, dtype=np.float32) for part in parts if len(part) == SKETCH_BYTES)
    wide = whole.astype(np.float64)
    length = np.sqrt((wide * wide).sum())
    return wide / length if 0 < length < np.inf else None
