"""Compares a learner's tokens per step with the *run's batch*: the tokens that count as one step of the run.

A learner with a smaller batch needs several steps for one step of the run, so its quick steps do not shorten the run
(R32). In all functions here, `batch_tokens` is the run's batch, or 0 while that is unknown.
"""

from __future__ import annotations

from math import ceil

UNITS_FACTOR = 100
"""Ratio of two batches that suggests different units, such as tokens and rows."""
SIMILAR_FACTOR = 1.5
"""Ratio below which two batches count as equal, because padding makes them vary."""
STRIDE_MAX = 1000
"""Most steps of a learner per step of the run. Without a limit, a tiny batch could keep a slot waiting forever."""


def stride_of(own_tokens: float, batch_tokens: float) -> int:
    """Return how many of a learner's steps make one step of the run: several if its batch is smaller."""
    if not own_tokens or batch_tokens < SIMILAR_FACTOR * own_tokens:
        return 1
    return min(STRIDE_MAX, ceil(batch_tokens / own_tokens))


def token_worth(own_tokens: float, batch_tokens: float) -> float:
    """Return how much each of a learner's tokens counts in merge weights and in the token budget.

    That is normally 1. A batch far above the run's is probably in another unit, and counts as just one batch.
    """
    if batch_tokens > 0 and own_tokens > UNITS_FACTOR * batch_tokens:
        return batch_tokens / own_tokens
    return 1.0


def units_problem(name: str, own_tokens: float, batch_tokens: float) -> str | None:
    """Return a warning with remedies if a learner seems to count another unit, or else None."""
    if not own_tokens or not batch_tokens:
        return None
    if 1 / UNITS_FACTOR <= own_tokens / batch_tokens <= UNITS_FACTOR:
        return None
    effect = "its steps count for little" if own_tokens < batch_tokens else "each of its steps counts as one batch"
    return (
        f"learner {name} reports {own_tokens:,.0f} tokens per step, but the run's batch is {batch_tokens:,.0f}, so "
        f"{effect}; check that all learners pass the same unit to step(tokens). {batch_remedy(own_tokens)}"
    )


def batch_remedy(own_tokens: float) -> str:
    """Return the sentence that explains how to make a learner's batch the run's."""
    return f"To measure the run in this learner's batches, use `atoll set RUN batch-tokens={own_tokens:.0f}`"
