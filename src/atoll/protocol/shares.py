"""Divides a recipe's batch among the sites that a run has now (R46). Pure.

Each site aims at an equal *share*. An *elastic* site gets there by changing its accumulation between two steps. Any
other change needs a restart, which is worth its cost only if the site's batch is no longer near its share.
"""

from __future__ import annotations

from typing import NamedTuple

from atoll.method.batch_share import SiteBatch, accumulate_to, nearest_batch

NEAR_FACTOR = 1.35
"""A batch within this factor of its target is near it. Rounding an accumulation misses by up to a third."""


class Share(NamedTuple):
    """The tokens per step that a site aims at."""

    tokens: float
    micro_tokens: float
    """The share for which it chooses its micro-batch."""


class BatchChoice(NamedTuple):
    """[configured, chosen, is_elastic]: a site's batch in its config, and in the first step of its process."""

    configured: SiteBatch
    chosen: SiteBatch
    is_elastic: bool = False
    """Whether it reads its accumulation in every step."""


def first_batch(configured: SiteBatch, share: Share) -> SiteBatch:
    """Return the batch with which a new process starts."""
    return accumulate_to(share.tokens, nearest_batch(configured, share.micro_tokens))


def running_batch(choice: BatchChoice, share: Share) -> SiteBatch:
    """Return the batch that a site has without a restart."""
    return accumulate_to(share.tokens, choice.chosen) if choice.is_elastic else choice.chosen


def best_batch(choice: BatchChoice, share: Share) -> SiteBatch:
    """Return the batch of a site that can restart. It differs from `running_batch` if the site should."""
    running = running_batch(choice, share)
    if _distance(running, share) <= NEAR_FACTOR:
        return running
    return min(running, first_batch(choice.configured, share), key=lambda batch: _distance(batch, share))


def _distance(batch: SiteBatch, share: Share) -> float:
    return max(batch.tokens / share.tokens, share.tokens / batch.tokens)
