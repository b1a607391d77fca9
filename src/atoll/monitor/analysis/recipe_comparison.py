"""Compares what a run has trained with the data-parallel recipe that it follows."""

from __future__ import annotations

from typing import NamedTuple

from atoll.method.translation import FAR_FACTOR
from atoll.monitor.view.run_view import RunView


class RecipeComparison(NamedTuple):
    """The recipe's length and batch, and the run's."""

    tokens: int | None
    """The recipe's length; None if the run's length is not known to be the recipe's."""
    trained_tokens: int
    """Tokens in the model, without those that were lost, refused or rolled back."""
    batch_tokens: int
    fleet_batch_tokens: int
    """Tokens that all learners together have computed per step of the run, on average."""

    def describe_tokens(self) -> str:
        """Return a text such as "990 tokens trained, 99.0% of the recipe's 1,000"."""
        text = f"{self.trained_tokens:,} tokens trained"
        if self.tokens is None:
            return text
        return f"{text}, {self.trained_tokens / self.tokens:.1%} of the recipe's {self.tokens:,}"

    def describe_batch(self) -> str | None:
        """Return a sentence with advice if the fleet's batch is far from the recipe's."""
        ratio = self.fleet_batch_tokens / self.batch_tokens
        text = f"the fleet's total batch averaged {self.fleet_batch_tokens:,} tokens, {ratio:.2g} times the recipe's"
        if ratio > FAR_FACTOR:
            return f"{text}, which usually raises the loss; next time, count all sites in --expected-learners"
        if ratio < 1 / FAR_FACTOR:
            return f"{text}, as with slow or absent sites; with a length in tokens, this mainly costs time"
        return None


def compare_with_recipe(view: RunView) -> RecipeComparison | None:
    """Return the comparison; None if the run has no recipe, or has not trained yet."""
    config = view.config
    if config is None or not config.tuned_batch_tokens or not view.progress.steps:
        return None
    tokens = None
    if config.declared_tokens:
        tokens = config.declared_tokens
    elif config.steps:
        tokens = config.steps * config.tuned_batch_tokens
    kept_fragment_tokens = view.merges.fragment_tokens - view.merges.rolled_back_fragment_tokens
    return RecipeComparison(
        tokens=tokens,
        trained_tokens=round(kept_fragment_tokens / view.fragments),
        batch_tokens=config.tuned_batch_tokens,
        fleet_batch_tokens=round(view.work.tokens / view.progress.steps),
    )
