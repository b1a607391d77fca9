"""Chooses the weights of the contributions in a merge, and the scale of the result.

The aim is that no machine makes the model worse. In one *round*, every fragment is merged once. Learner l uploads a
delta from training on tokens_l tokens over rounds_l rounds. Its weight w_l and its influence i_l are

    fresh_l = min(1, 6 / rounds_l)^2
    w_l = fresh_l * tokens_l / rounds_l      i_l = (w_l / rounds_l)^2      with shared data
    w_l = fresh_l * data_weight_l            i_l = w_l                     with private data

An absent learner keeps the w_l of its last contribution, and its i_l falls the longer it is absent. The merge rule
combines the deltas with these weights. The outer optimizer then takes a Nesterov step along scale * delta:

    scale = boost * (sum of i_l over this merge) / (sum of i_l over all ready learners)

`_boost` has the formula for boost, which is 1 with private data.

Decoupled DiLoCo (arXiv 2604.21428) uses w_l = tokens_l^2 / steps_l instead (`weigh_as_paper`).
docs/internals/numerics.md has the order of the operations, which the audit repeats bit for bit (R17).
"""

from collections.abc import Sequence
from math import fsum, isfinite
from typing import NamedTuple

from atoll.errors import ConfigError

FRESH_ROUNDS = 6
"""Work that spans more rounds is down-weighted, so that a returning learner does not repeat the others' progress."""
APART_STEPS = 1024
"""Shortest outage after which the run adopts one model (docs/internals/design-decisions.md)."""


class Work(NamedTuple):
    """The amount of training in one contribution."""

    steps: int
    tokens: int
    rounds: float
    """Rounds since the learner was last merged into this fragment, or joined; at least 1."""
    data_weight: float = 0.0
    """Weight of the learner's private data, or 0 if the learners share their data."""
    norm: float = 1.0
    """Norm of the delta, multiplied by `Contribution.clip`."""


class Absent(NamedTuple):
    """A ready learner that is missing from a merge."""

    last: Work
    """Its newest merged contribution to this fragment."""
    rounds: float
    """Lower bound on the rounds of training in the learner's next contribution."""


class Weighted(NamedTuple):
    """The weights of one merge, and the factor on its merged delta."""

    weights: list[float]
    scale: float


def weigh(present: Sequence[Work], absent: Sequence[Absent]) -> Weighted:
    """Return the default weights and scale.

    Suppose that two equal learners are merged alternately. Each delta then holds two rounds of steps, so applying
    both in full would move the model twice as far as averaging them. So each merge is scaled by the share of the fleet
    that it includes, here one half. That share is measured in *influence*, of which weak and rarely merged learners
    have little. Their absence therefore barely shortens the step of the others.
    """
    has_private_data = bool(present[0].data_weight)
    works = [*present, *(learner.last for learner in absent)]
    if has_private_data:
        weights = [work.data_weight * freshness(work.rounds) for work in works]
        influences = weights
    else:
        weights = [work.tokens / work.rounds * freshness(work.rounds) for work in works]
        spans = [work.rounds for work in present]
        spans += [max(learner.last.rounds, learner.rounds) for learner in absent]
        influences = [(weight / span) * (weight / span) for weight, span in zip(weights, spans, strict=True)]
    present_weights = weights[: len(present)]
    present_share = fsum(influences[: len(present)]) / fsum(influences)
    if has_private_data:
        return Weighted(present_weights, present_share)
    return Weighted(present_weights, present_share * _boost(present, present_weights))


def freshness(rounds: float) -> float:
    """Down-weight old work by (6 / rounds)^2. Its norm grows at most linearly, so its effect fades with its age."""
    ratio = min(1.0, FRESH_ROUNDS / rounds)
    return ratio * ratio


def _boost(present: Sequence[Work], weights: Sequence[float]) -> float:
    """Return the factor that compensates for averaging the highest-weighted delta with shorter ones.

        boost = max(1, min(steps_h / rounds_h / mean steps, norm_h / mean norm))

    h is the learner with the largest weight, and the means are weighted. Without this factor, adding a slow machine
    would shorten the outer step.
    """
    mean_steps = fsum(weight * work.steps for weight, work in zip(weights, present, strict=True)) / fsum(weights)
    mean_norm = fsum(weight * work.norm for weight, work in zip(weights, present, strict=True)) / fsum(weights)
    heaviest = present[weights.index(max(weights))]
    if not mean_norm:
        return 1.0
    steps_ratio = heaviest.steps / heaviest.rounds / mean_steps
    norm_ratio = heaviest.norm / mean_norm
    return max(1.0, min(steps_ratio, norm_ratio))


def weigh_as_paper(present: Sequence[Work], absent: Sequence[Absent]) -> Weighted:
    """Return the weights of arXiv 2604.21428: tokens times tokens per step. All learners have equal influence."""
    weights = [work.tokens * (work.tokens / work.steps) for work in present]
    share = len(present) / (len(present) + len(absent))
    return Weighted(weights, share)


def normalized(weights: Sequence[float]) -> list[float]:
    """Return w_l / (w_0 + w_1 + ...). Every weight must be finite and positive."""
    total = 0.0
    for index, value in enumerate(weights):
        if not (isfinite(value) and value > 0):
            raise ConfigError(f"weight {value} of contribution {index} must be finite and above 0; refuse it")
        total = total + value
    if not isfinite(total):
        raise ConfigError(f"the {len(weights)} weights add up to {total}; refuse the largest")
    return [value / total for value in weights]
