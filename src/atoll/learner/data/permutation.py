"""Shuffles the shared data set: a permutation for each epoch, the same on every learner."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from atoll.protocol.messages import Growth

Array = np.ndarray[Any, Any]
ROUNDS = 6
MIX = np.uint64(0x9E3779B97F4A7C15)


def rows_at(start: int, stop: int, rows: int, run_id: str, growth: Sequence[Growth] = ()) -> Array:
    """Return the rows at positions `start` to `stop - 1`, which count over all epochs.

    The permutation is never stored: a Feistel network permutes the numbers below the next power of 4, and permutes
    those outside the data set again until they fall inside (cycle walking).
    """
    positions = np.arange(start, stop, dtype=np.int64)
    found = np.empty(stop - start, dtype=np.int64)
    for epoch in range(start // rows, (stop - 1) // rows + 1):
        here = positions // rows == epoch
        own = [each for each in growth if each.epoch == epoch]
        found[here] = _grown((positions[here] % rows).astype(np.uint64), rows, f"{run_id} {epoch}", own)
    return found


def _grown(values: Array, rows: int, key: str, growth: Sequence[Growth]) -> Array:
    """Keep the order of the positions before a growth, and shuffle the new rows among the old ones that were left."""
    if not growth:
        return _permuted(values, rows, key)
    _, old_rows, start = growth[-1]
    is_later = values >= start
    values[is_later] = _permuted(values[is_later] - np.uint64(start), rows - start, f"{key} {rows}") + np.uint64(start)
    is_old = values < old_rows
    values[is_old] = _grown(values[is_old], old_rows, key, growth[:-1])
    return values


def _permuted(values: Array, rows: int, key: str) -> Array:
    half = np.uint64(max(1, ((rows - 1).bit_length() + 1) // 2))
    mask = np.uint64((1 << int(half)) - 1)
    keys = np.frombuffer(hashlib.blake2b(key.encode(), digest_size=8 * ROUNDS).digest(), dtype="<u8")
    outside = np.ones(len(values), dtype=bool)
    while outside.any():
        left = values[outside] >> half
        right = values[outside] & mask
        for each in keys:
            mixed = (right + each) * MIX
            mixed = (mixed ^ (mixed >> np.uint64(31))) * MIX
            left, right = right, left ^ ((mixed >> np.uint64(32)) & mask)
        values[outside] = (left << half) | right
        outside = values >= rows
    return values
