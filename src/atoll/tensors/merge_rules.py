"""Merge rules: how the contributions to one tensor become one delta.

A merge is a weighted sum with a scale, scale * sum_l coefficient_l * Delta_l. A rule chooses the numbers; the kernels
do the sum. To add a rule, add an entry to `MERGE_RULES`: settings, syncer and monitor read that table. A rule that is
no weighted sum, such as a median, needs a kernel of its own.

Embedding-like tensors and buffers are always averaged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple


class MergeRule(NamedTuple):
    """Arguments are the contributions' shares of the total weight (they sum to 1) and their norms |Delta_l|."""

    coefficients: Callable[[Sequence[float], Sequence[float]], tuple[float, ...]]
    """(shares, norms) -> one factor per contribution."""
    scale: Callable[[Sequence[float], Sequence[float], float], float] | None = None
    """(shares, norms, norm of the weighted sum) -> factor of the sum. None: 1, which saves a pass over the bytes."""
    flattens: bool = False
    """Whether the singular values of the sum are flattened afterward (tensors/flatten.py)."""


def _average(shares: Sequence[float], norms: Sequence[float]) -> tuple[float, ...]:
    """share_l: the weighted mean (arXiv 2604.21428)."""
    return tuple(shares)


def _directions(shares: Sequence[float], norms: Sequence[float]) -> tuple[float, ...]:
    """share_l / |Delta_l|: the weighted mean of the directions."""
    return tuple(share / norm if norm else 0.0 for share, norm in zip(shares, norms, strict=True))


def _mean_norm(shares: Sequence[float], norms: Sequence[float], length: float) -> float:
    """Scale the sum to the weighted mean of the norms, so that disagreement does not shrink the step."""
    mean = 0.0
    for share, norm in zip(shares, norms, strict=True):
        mean = mean + share * norm
    return mean / length


MERGE_RULES = {
    "flatten": MergeRule(_directions, _mean_norm, flattens=True),
    "rda": MergeRule(_directions, _mean_norm),
    "average": MergeRule(_average),
}
