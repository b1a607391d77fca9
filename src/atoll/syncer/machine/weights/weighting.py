"""Chooses the weights of the contributions in a merge, and the size of its outer step.

The aim is that no machine makes the model worse. In one *round*, every fragment is merged once. Learner l uploads a
delta from training on tokens_l tokens over rounds_l rounds. Its weight w_l and its influence i_l are

    fresh_l = min(1, 6 / rounds_l)^2
    w_l = fresh_l * tokens_l / rounds_l      i_l = (w_l / rounds_l)^2      with shared data
    w_l = fresh_l * data_weight_l            i_l = w_l                     with private data

tokens_l is scaled down if the learner seems to count another unit (`token_worth`). An absent learner keeps the w_l of
its last contribution, and its i_l falls the longer it is absent. The merge rule combines the deltas with these weights.
The outer optimizer then takes a Nesterov step along scale * delta:

    n        = (sum w_l)^2 / sum w_l^2       the effective number of learners in this merge
    warm     = min(1, rounds of the run / 8)
    lr       = first + warm * (0.6 - first)  first is 1.1 with flattening, and 0.8 without
    momentum = warm * min(0.8, 1 - 0.45 / n^(1/4))
    scale    = boost * (sum of i_l over this merge) / (sum of i_l over all ready learners)

`_boost` has the formula for boost, which is 1 with private data. Embeddings are averaged, which shortens the rows
that only one learner has trained, so they get a further gain of min(1.5, sqrt(n)).

Decoupled DiLoCo (arXiv 2604.21428) uses w_l = tokens_l^2 / steps_l and constant rates instead (`weigh_as_paper`).
docs/reference/quality.md has the trials behind each difference, and docs/internals/numerics.md the order of the
operations, which the audit repeats bit for bit (R17).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum, sqrt
from typing import NamedTuple

from atoll.protocol.config import AUTO_RATE
from atoll.protocol.token_units import token_worth
from atoll.syncer.machine.events import Estimate, OuterRates
from atoll.syncer.machine.learners.contributions import Work

FRESH_ROUNDS = 6
"""Work that spans more rounds is down-weighted, so that a returning learner does not repeat the others' progress."""
WARMUP_ROUNDS = 8
"""Rounds in which the outer momentum grows from 0. The first deltas are large, and momentum would overshoot."""
LR_FIRST, LR = 0.8, 0.6
"""Outer rate before and after the warm-up. It starts higher, or short runs would fall behind a single machine."""
LR_FIRST_FLATTENED = 1.1
"""Flattened deltas overshoot less, and short fine-tuning needs the longer first steps."""
MOMENTUM_ONE, MOMENTUM_MAX = 0.55, 0.8
"""Outer momentum after the warm-up for one learner, and its limit for many."""
PAPER_LR, PAPER_MOMENTUM = 0.7, 0.5
"""Outer rates that were tuned with the paper's weights."""
EMBEDDING_GAIN_MAX = 1.5


class Absent(NamedTuple):
    """A ready learner that is missing from a merge."""

    last: Work
    """Its newest merged contribution to this fragment."""
    rounds: float
    """Rounds that its next contribution will span at least."""


class Weighted(NamedTuple):
    """The weights and outer rates of one merge."""

    weights: list[float]
    rates: OuterRates

    def with_settings(self, settings: OuterRates) -> Weighted:
        """Return these numbers with the outer rate and momentum that the user has set, if any."""
        lr = self.rates.lr if settings.lr == AUTO_RATE else settings.lr
        momentum = self.rates.momentum if settings.momentum == AUTO_RATE else settings.momentum
        return self._replace(rates=self.rates._replace(lr=lr, momentum=momentum))


def weigh(
    present: Sequence[Work],
    absent: Sequence[Absent],
    batch_tokens: float,
    run_rounds: float,
    *,
    flattened: bool = False,
) -> Weighted:
    """Return the default weights and rates. batch_tokens: the run's batch, or 0. run_rounds: rounds so far.

    Learners that take turns each bring the steps of several rounds, and their sum would overshoot. So the merged delta
    is scaled by this merge's share of the fleet's *influence*. Weak and rarely merged learners have little influence,
    so their absence does not shorten the step of the others.
    """
    works = [*present, *(each.last for each in absent)]
    if present[0].data_weight:
        weights = influences = [work.data_weight * freshness(work.rounds) for work in works]
    else:
        weights = [_throughput(work, batch_tokens) * freshness(work.rounds) for work in works]
        rounds = [work.rounds for work in present] + [max(each.last.rounds, each.rounds) for each in absent]
        influences = [(weight / span) * (weight / span) for weight, span in zip(weights, rounds, strict=True)]
    weights = weights[: len(present)]
    share = fsum(influences[: len(present)]) / fsum(influences)
    # The mean of n independent deltas has 1/sqrt(n) of their noise, which leaves room for longer steps.
    root_n = fsum(weights) / sqrt(fsum(weight * weight for weight in weights))
    warm = min(1.0, run_rounds / WARMUP_ROUNDS)
    first = LR_FIRST_FLATTENED if flattened else LR_FIRST
    lr = first + warm * (LR - first)
    momentum = warm * min(MOMENTUM_MAX, 1 - (1 - MOMENTUM_ONE) / sqrt(root_n))
    scale = share if present[0].data_weight else share * _boost(present, weights)
    return Weighted(weights, OuterRates(lr, momentum, scale, min(EMBEDDING_GAIN_MAX, root_n)))


def freshness(rounds: float) -> float:
    """Down-weight old work by (6 / rounds)^2. This factor falls faster than the length of a delta can grow."""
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
    most = heaviest.steps / heaviest.rounds / mean_steps
    return max(1.0, min(most, heaviest.norm / mean_norm)) if mean_norm else 1.0


def _throughput(work: Work, batch_tokens: float) -> float:
    """Return tokens per round, in the run's unit."""
    return token_worth(work.tokens / work.steps, batch_tokens) * (work.tokens / work.rounds)


def weigh_as_paper(present: Sequence[Work], absent: Sequence[Absent]) -> Weighted:
    """Return the weights of arXiv 2604.21428: tokens times tokens per step. All learners have equal influence."""
    weights = [work.tokens * (work.tokens / work.steps) for work in present]
    share = len(present) / (len(present) + len(absent))
    return Weighted(weights, OuterRates(PAPER_LR, PAPER_MOMENTUM, share))


def estimate_momentum(merges: int, settings: OuterRates) -> Estimate:
    """Return how to estimate the momentum of values that are this many merges (at least 1) ahead of a checkpoint.

    Nesterov steps with momenta b_1..b_k move theta by lr * (b_1 + ... + b_k + mu * (b_k - b_0)). The estimate takes
    b_1..b_k to be equal, which is exact for one merge. The checkpoint's b_0 alone is worthless after ten.
    """
    lr, mu = Weighted([], OuterRates(LR, (MOMENTUM_ONE + MOMENTUM_MAX) / 2)).with_settings(settings).rates[:2]
    return Estimate(mu / (merges + mu), 1 / (lr * (merges + mu)))
