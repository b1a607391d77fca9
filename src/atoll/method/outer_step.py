"""The outer optimizer: SGD with Nesterov momentum. tensors/kernels.py does its arithmetic.

b     = momentum * b + scale * merged
Theta = Theta - lr * (scale * merged + momentum * b)
"""

from __future__ import annotations

from typing import NamedTuple

from atoll.method.rules import MergeRule

AUTO_RATE = -1.0
"""Value of `outer_lr` or `outer_momentum` that leaves the setting to the merge rule's schedule."""


class OuterRates(NamedTuple):
    """The hyperparameters of one outer step."""

    lr: float
    momentum: float
    scale: float = 1.0
    """Factor on the merged delta, which corrects for missing and slow learners (weighting.py)."""


class Estimate(NamedTuple):
    """Momentum estimate after a recovery: kept * saved momentum + moved * (saved theta - recovered theta)."""

    kept: float = 1.0
    moved: float = 0.0


def outer_rates(rule: MergeRule, settings: OuterRates, learners: float, rounds: float, progress: float) -> OuterRates:
    """Return the learning rate and momentum of the rule's schedule, unless the user has set them."""
    lr, momentum = rule.schedule(learners, rounds, progress)
    return OuterRates(
        lr if settings.lr == AUTO_RATE else settings.lr,
        momentum if settings.momentum == AUTO_RATE else settings.momentum,
    )


def estimate_momentum(merges: int, rates: OuterRates) -> Estimate:
    """Return how to estimate the momentum of values that are this many merges (at least 1) ahead of a checkpoint.

    Nesterov steps with momenta b_1..b_k move theta by lr * (b_1 + ... + b_k + mu * (b_k - b_0)). The estimate takes
    b_1..b_k to be equal, which is exact for one merge. The checkpoint's b_0 alone is worthless after ten.
    """
    lr, mu = rates.lr, rates.momentum
    return Estimate(mu / (merges + mu), 1 / (lr * (merges + mu)))
