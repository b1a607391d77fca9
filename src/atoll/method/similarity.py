"""Compares the contributions to one slot with each other, in direction and in norm.

Sound learners agree less as models grow and training goes on, so a learner is compared with its peers, never with a
constant. All learners of a site share one vote, and none of them is compared with its own site.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from math import sqrt
from statistics import fmean, median_high
from typing import NamedTuple

import numpy as np

SITES_MIN = 3
"""Sites needed to single out a faulty one. Near a minimum, even the deltas of two sound sites are opposed."""
NORM_RATIO_MAX = 1.5
"""A delta with more than this many times its expected norm is clipped to that norm."""


class Direction(NamedTuple):
    """The direction of one contribution."""

    voter: str
    unit: np.ndarray
    tokens: float
    votes: bool = True
    """Whether the others are compared with it."""


class Similarity(NamedTuple):
    """Mean cosines of one contribution."""

    own: float
    """Mean cosine with the other sites."""
    expected: float | None
    """Mean cosine among the other sites, reduced if its token count differs from theirs; None with fewer than two."""


def similarities(directions: Sequence[Direction]) -> list[Similarity | None]:
    """Return the similarity of each contribution; None if no other site votes. The work is linear in their number."""
    by_voter = defaultdict(list)
    for each in directions:
        if each.votes:
            by_voter[each.voter].append(each)
    votes = {voter: np.mean([each.unit for each in own], axis=0) for voter, own in by_voter.items()}
    squares = {voter: _dot(vote, vote) for voter, vote in votes.items()}
    # A delta with few tokens is noisy, and one with many steps travels farther. Both lower its cosines with the others.
    strengths = {voter: fmean(sqrt(each.tokens) for each in own) for voter, own in by_voter.items()}
    total = np.sum([*votes.values()], axis=0)
    all_squares = sum(squares.values())
    all_strengths = sum(strengths.values())

    def similarity(each: Direction) -> Similarity | None:
        count = len(votes) - (each.voter in votes)
        others = total - votes.get(each.voter, 0.0)
        if count < SITES_MIN - 1:
            return Similarity(_dot(each.unit, others), None) if count else None
        among = (_dot(others, others) - all_squares + squares.get(each.voter, 0.0)) / (count * (count - 1))
        own = sqrt(each.tokens)
        strength = (all_strengths - strengths.get(each.voter, 0.0)) / count
        return Similarity(_dot(each.unit, others) / count, among * min(own, strength) / max(own, strength))

    return list(map(similarity, directions))


def _dot(a: np.ndarray, b: np.ndarray) -> float:
    return float((a * b).sum())


class Size(NamedTuple):
    """The norm of one contribution, and the work behind it."""

    voter: str
    norm: float
    steps: int
    tokens: int


GROWTHS: tuple[Callable[[Size], float], ...] = (
    lambda each: sqrt(each.steps),  # steps that are mostly noise
    lambda each: each.steps * each.steps,  # aligned steps that speed up, as in a warm-up or with momentum
    lambda each: sqrt(each.tokens),  # steps that straighten as the batch grows, as with Adam
    lambda each: each.steps / sqrt(each.tokens),  # noise that grows as the batch shrinks, as with SGD
)
"""Ways in which the norm of a sound delta can depend on its size."""


def norm_ratios(sizes: Sequence[Size]) -> list[float]:
    """Return each norm divided by the norm expected from the other sites; 1 with fewer than three sites.

    Each contribution gets the largest estimate of GROWTHS, so that a strong learner among slow ones is not cut, and
    neither is one with another batch size.
    """
    by_voter = defaultdict(list)
    for each in sizes:
        by_voter[each.voter].append(each)
    if len(by_voter) < SITES_MIN:
        return [1.0] * len(sizes)
    estimates = []
    for growth in GROWTHS:
        rates = {voter: median_high(x.norm / growth(x) for x in own) for voter, own in by_voter.items()}
        usual = _medians_of_others(rates)
        estimates.append([usual[each.voter] * growth(each) for each in sizes])
    expected = map(max, *estimates)
    return [each.norm / norm if norm else 1.0 for each, norm in zip(sizes, expected, strict=True)]


def _medians_of_others(values: dict[str, float]) -> dict[str, float]:
    """Return for each key the high median of all other values, so that one idle site cannot shorten a sound one."""
    ordered = sorted(values, key=values.__getitem__)
    middle = (len(ordered) - 1) // 2
    return {key: values[ordered[middle + (rank <= middle)]] for rank, key in enumerate(ordered)}


def clip_factor(ratio: float) -> float:
    """Return the factor of a delta that has `ratio` times its expected norm."""
    return 1 / ratio if ratio > NORM_RATIO_MAX else 1.0
