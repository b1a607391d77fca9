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
    """The site whose vote this contribution shares."""
    unit: np.ndarray
    """The delta's sketch, scaled to length 1."""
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
    for direction in directions:
        if direction.votes:
            by_voter[direction.voter].append(direction)
    votes = {}
    squared_lengths = {}
    # A delta with few tokens is noisy, and one with many steps travels farther. Both lower its cosines with the others.
    strengths = {}
    for voter, members in by_voter.items():
        vote = np.mean([member.unit for member in members], axis=0)
        votes[voter] = vote
        squared_lengths[voter] = _dot(vote, vote)
        strengths[voter] = fmean(sqrt(member.tokens) for member in members)
    vote_sum = np.sum(list(votes.values()), axis=0)
    squared_length_sum = sum(squared_lengths.values())
    strength_sum = sum(strengths.values())

    def compare_with_peers(direction: Direction) -> Similarity | None:
        voter = direction.voter
        peers = len(votes) - 1 if voter in votes else len(votes)
        if peers == 0:
            return None
        peer_sum = vote_sum - votes.get(voter, 0.0)
        own_cosine = _dot(direction.unit, peer_sum) / peers
        if peers < SITES_MIN - 1:
            return Similarity(own_cosine, expected=None)
        # |sum of votes|^2 is the sum of their squared lengths plus the dot products of all ordered pairs.
        pair_sum = _dot(peer_sum, peer_sum) - squared_length_sum + squared_lengths.get(voter, 0.0)
        peer_cosine = pair_sum / (peers * (peers - 1))
        own_strength = sqrt(direction.tokens)
        peer_strength = (strength_sum - strengths.get(voter, 0.0)) / peers
        expected = peer_cosine * min(own_strength, peer_strength) / max(own_strength, peer_strength)
        return Similarity(own_cosine, expected)

    return [compare_with_peers(direction) for direction in directions]


def _dot(a: np.ndarray, b: np.ndarray) -> float:
    return float((a * b).sum())


class Size(NamedTuple):
    """The norm of one contribution, and the work behind it."""

    voter: str
    norm: float
    steps: int
    tokens: int


GROWTHS: tuple[Callable[[Size], float], ...] = (
    lambda size: sqrt(size.steps),  # steps that are mostly noise
    lambda size: size.steps * size.steps,  # aligned steps that speed up, as in a warm-up or with momentum
    lambda size: sqrt(size.tokens),  # steps that straighten as the batch grows, as with Adam
    lambda size: size.steps / sqrt(size.tokens),  # noise that grows as the batch shrinks, as with SGD
)
"""Ways in which the norm of a sound delta can depend on its steps and tokens."""


def norm_ratios(sizes: Sequence[Size]) -> list[float]:
    """Return each norm divided by the norm expected from the other sites; 1 with fewer than three sites.

    The expected norm is the largest that any of GROWTHS predicts. So neither a strong learner among slow ones nor one
    with another batch size is clipped.
    """
    by_voter = defaultdict(list)
    for size in sizes:
        by_voter[size.voter].append(size)
    if len(by_voter) < SITES_MIN:
        return [1.0] * len(sizes)
    estimates = []
    for growth in GROWTHS:
        rates = {}
        for voter, members in by_voter.items():
            rates[voter] = median_high(member.norm / growth(member) for member in members)
        peer_rates = _medians_of_others(rates)
        estimates.append([peer_rates[size.voter] * growth(size) for size in sizes])
    expected_norms = [max(column) for column in zip(*estimates, strict=True)]
    return [size.norm / expected if expected else 1.0 for size, expected in zip(sizes, expected_norms, strict=True)]


def _medians_of_others(values: dict[str, float]) -> dict[str, float]:
    """Return for each key the high median of all other values, so that one idle site cannot get a sound one clipped."""
    ordered = sorted(values, key=lambda key: values[key])
    middle = (len(ordered) - 1) // 2
    medians = {}
    for rank, key in enumerate(ordered):
        # Leaving out a value at or below the middle moves the median up by one.
        median_rank = middle + 1 if rank <= middle else middle
        medians[key] = values[ordered[median_rank]]
    return medians


def clip_factor(ratio: float) -> float:
    """Return the factor of a delta that has `ratio` times its expected norm."""
    return 1 / ratio if ratio > NORM_RATIO_MAX else 1.0
