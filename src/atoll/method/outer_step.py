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


def outer_rates(rule: MergeRule, settings: OuterRates, learners: float, rounds: float, progress: float) -> OuterRates:
    """Return the learning rate and momentum of the rule's schedule, unless the user has set them."""
    lr, momentum = rule.schedule(learners, rounds, progress)
    return OuterRates(
        lr if settings.lr == AUTO_RATE else settings.lr,
        momentum if settings.momentum == AUTO_RATE else settings.momentum,
    )
