"""Compares the contributions to one slot with each other, in direction and in norm.

Even healthy learners agree less as models grow and training goes on. So a learner is compared with the other sites,
and never with a fixed threshold. Each site counts once, however many learners it has.

One fragment alone proves nothing, because the output layer depends on the age of Adam's state. A new optimizer moves
the rows of rare outputs at the full learning rate, while an old one remembers their large first gradients and barely
moves them. So in that layer, sites of one age agree far better than others, even if one of them has wrong labels.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from math import sqrt
from statistics import fmean, median_high, median_low
from typing import NamedTuple

import numpy as np

SITES_MIN = 3
"""Sites needed to single out a faulty one. Near a minimum, even the deltas of two healthy sites point apart."""
DISAGREES_BELOW = 0.25
"""A learner disagrees if its similarity is below this share of the expected one."""
NORM_RATIO_MAX = 1.5
"""A delta with more than this many times its expected norm is clipped to that norm."""


class Direction(NamedTuple):
    """The direction of one contribution."""

    voter: str
    """The learner's site."""
    unit: np.ndarray
    """The delta's sketch, scaled to length 1."""
    tokens: float
    votes: bool = True
    """Whether this contribution serves as a reference for the other sites."""


class Similarity(NamedTuple):
    """Mean cosines of one contribution."""

    own: float
    """Mean cosine with the other sites."""
    expected: float | None
    """The value that `own` should have: the mean cosine among the other sites, reduced if this contribution has more or
    fewer tokens than theirs. None if there are fewer than two other sites."""


class _SiteSums(NamedTuple):
    """Sums over some sites. Subtracting one site from the total gives its peers, without visiting every pair."""

    sites: int
    direction: np.ndarray
    """Sum of the sites' directions. A site's direction is the mean of its learners' unit vectors."""
    squared_length: float
    """Sum of the squared lengths of these directions."""
    root_tokens: float
    """Sum of each site's mean sqrt(tokens)."""

    def without(self, site: _SiteSums) -> _SiteSums:
        return _SiteSums(
            sites=self.sites - site.sites,
            direction=self.direction - site.direction,
            squared_length=self.squared_length - site.squared_length,
            root_tokens=self.root_tokens - site.root_tokens,
        )


def similarities(directions: Sequence[Direction]) -> list[Similarity | None]:
    """Return the similarity of each contribution, or None where no other site serves as a reference."""
    by_site = defaultdict(list)
    for direction in directions:
        if direction.votes:
            by_site[direction.voter].append(direction)
    sites = {name: _sums_of_site(members) for name, members in by_site.items()}
    total = _SiteSums(
        sites=len(sites),
        direction=np.sum([site.direction for site in sites.values()], axis=0),
        squared_length=sum(site.squared_length for site in sites.values()),
        root_tokens=sum(site.root_tokens for site in sites.values()),
    )
    results = []
    for direction in directions:
        own_site = sites.get(direction.voter)
        peers = total if own_site is None else total.without(own_site)
        results.append(_compare(direction, peers))
    return results


def _sums_of_site(members: Sequence[Direction]) -> _SiteSums:
    direction = np.mean([member.unit for member in members], axis=0)
    root_tokens = fmean(sqrt(member.tokens) for member in members)
    return _SiteSums(sites=1, direction=direction, squared_length=_dot(direction, direction), root_tokens=root_tokens)


def _compare(own: Direction, peers: _SiteSums) -> Similarity | None:
    """Compare one contribution with the other sites."""
    if peers.sites == 0:
        return None
    own_cosine = _dot(own.unit, peers.direction) / peers.sites
    if peers.sites < SITES_MIN - 1:
        return Similarity(own_cosine, expected=None)

    # |a + b + ...|^2 is the sum of the squared lengths, plus the dot products of all ordered pairs.
    pair_sum = _dot(peers.direction, peers.direction) - peers.squared_length
    peer_cosine = pair_sum / (peers.sites * (peers.sites - 1))

    # A delta from few tokens is noisier than its peers, and a delta from many travels farther. Both lower the cosine.
    smaller, larger = sorted([sqrt(own.tokens), peers.root_tokens / peers.sites])
    return Similarity(own_cosine, expected=peer_cosine * smaller / larger)


def _dot(a: np.ndarray, b: np.ndarray) -> float:
    return float((a * b).sum())


class Comparison(NamedTuple):
    """The result of one contribution."""

    fragment: int
    sketch_size: int
    similarity: Similarity
    norm_ratio: float


class RoundSummary(NamedTuple):
    """The results of one learner over one round."""

    own: float
    expected: float | None
    noise: float
    """Standard deviation that `own` would have for random deltas."""
    norm_ratio: float


def summarize_round(comparisons: Sequence[Comparison]) -> RoundSummary:
    """Return a learner's mean similarities over its typical fragments, and its typical norm ratio."""
    # Only a slot with two other sites shows what similarity to expect. Such slots are preferred.
    with_expectation = [comparison for comparison in comparisons if comparison.similarity.expected is not None]
    counted = with_expectation or comparisons
    typical = _without_extreme_fragments(counted)
    expected = fmean(comparison.similarity.expected or 0.0 for comparison in typical)
    return RoundSummary(
        own=fmean(comparison.similarity.own for comparison in typical),
        expected=expected if with_expectation else None,
        noise=sqrt(sum(1 / comparison.sketch_size for comparison in typical)) / len(typical),
        norm_ratio=median_low(comparison.norm_ratio for comparison in counted),
    )


def _without_extreme_fragments(comparisons: Sequence[Comparison]) -> list[Comparison]:
    """Drop the fragment in which a learner agrees worst, and then the best one, as long as another remains."""
    margins = defaultdict(list)
    for comparison in comparisons:
        own, expected = comparison.similarity
        margins[comparison.fragment].append(own - DISAGREES_BELOW * (expected or 0.0))
    worst_first = sorted(margins, key=lambda fragment: fmean(margins[fragment]))
    kept = worst_first[1:-1] if len(worst_first) > 2 else worst_first[-1:]
    return [comparison for comparison in comparisons if comparison.fragment in kept]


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
"""Ways in which the norm of a healthy delta can depend on its steps and tokens."""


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
    estimates = [_predict_norms(sizes, by_voter, growth) for growth in GROWTHS]
    expected_norms = [max(column) for column in zip(*estimates, strict=True)]
    return [size.norm / expected if expected else 1.0 for size, expected in zip(sizes, expected_norms, strict=True)]


def _predict_norms(
    sizes: Sequence[Size], by_site: dict[str, list[Size]], growth: Callable[[Size], float]
) -> list[float]:
    """Predict each contribution's norm from the other sites, assuming that norms are proportional to `growth`."""
    rates = {}
    for site, members in by_site.items():
        rates[site] = median_high(member.norm / growth(member) for member in members)
    peer_rates = _medians_of_others(rates)
    return [peer_rates[size.voter] * growth(size) for size in sizes]


def _medians_of_others(values: dict[str, float]) -> dict[str, float]:
    """Return for each key the median of all other keys' values.

    Of two middle values, the higher counts. Otherwise one site with a tiny norm could get a healthy site clipped.
    """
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
