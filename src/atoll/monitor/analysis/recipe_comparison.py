"""Compares what a run has trained with the data-parallel recipe that it follows."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from atoll.method.token_units import stride_of
from atoll.method.translation import FAR_FACTOR
from atoll.monitor.analysis.finding import Finding
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.sessions import SessionView
from atoll.monitor.view.states import ObservedPhase
from atoll.protocol.plan import in_tokens
from atoll.protocol.problems import ProblemKind


class RecipeComparison(NamedTuple):
    """The recipe's length and batch, and the run's."""

    tokens: int | None
    """The recipe's length; None if that is in epochs."""
    trained_tokens: int
    """Tokens in the model, without those that were lost, refused or rolled back."""
    batch_tokens: int
    fleet_batch_tokens: int
    """Tokens that all learners together have computed per step of the run, on average under this recipe."""

    def describe_tokens(self) -> str:
        """Return a text such as "990 tokens trained, 99.0% of the recipe's 1,000"."""
        text = f"{self.trained_tokens:,} tokens trained"
        if self.tokens is None:
            return text
        return f"{text}, {self.trained_tokens / self.tokens:.1%} of the recipe's {self.tokens:,}"


def compare_with_recipe(view: RunView) -> RecipeComparison | None:
    """Return the comparison; None if the run has no recipe, or has not trained with it yet."""
    plan = view.plan
    stage_steps = view.progress.steps - view.progress.steps_before_stage
    if not plan.batch_tokens or not stage_steps:
        return None
    tokens = in_tokens(plan.length, plan.batch_tokens).tokens
    stage_tokens = view.work.tokens - view.progress.tokens_before_stage
    return RecipeComparison(
        tokens=tokens or None,
        trained_tokens=round(view.merges.kept_fragment_tokens / view.fragments),
        batch_tokens=plan.batch_tokens,
        fleet_batch_tokens=round(stage_tokens / stage_steps),
    )


def find_far_batch(view: RunView) -> Iterator[Finding]:
    """Report a fleet whose total batch is far from the recipe's. The syncer reports one that is too large right now."""
    comparison = compare_with_recipe(view)
    if comparison is None or any(problem.kind is ProblemKind.BATCH for problem in view.alerts.problems):
        return
    is_over = view.phase is ObservedPhase.OVER
    planned_ratio = _planned_batch_tokens(view) / comparison.batch_tokens
    mean_ratio = comparison.fleet_batch_tokens / comparison.batch_tokens
    mean = f"the fleet's total batch averaged {mean_ratio:.2g} times the recipe's"
    if planned_ratio < 1 / FAR_FACTOR:
        cause = (
            f"the sites' batches add up to {planned_ratio:.2g} times the recipe's, so the run needs more steps and time"
        )
        yield Finding(ProblemKind.BATCH, cause if is_over else f"{cause}; {_small_batch_remedy(view)}")
    elif is_over and mean_ratio > FAR_FACTOR:
        yield Finding(ProblemKind.BATCH, f"{mean}, which usually raises the loss")


def _sessions_of_recipe(view: RunView) -> list[SessionView]:
    """Return the newest session of each learner that has joined under the present recipe."""
    first_generation = view.stages[-1].first_generation if view.stages else 0
    newest = {key.name: session for key, session in sorted(view.sessions.items()) if key.generation >= first_generation}
    return list(newest.values())


def _planned_batch_tokens(view: RunView) -> float:
    """Return the total batch of all learners of this recipe so far, so that a departure does not change it."""
    total_tokens = 0.0
    for session in _sessions_of_recipe(view):
        own_tokens = session.tokens_per_step if session.steps else view.batch_tokens
        total_tokens += own_tokens * stride_of(own_tokens, view.batch_tokens)
    return total_tokens


def _small_batch_remedy(view: RunView) -> str:
    joined = len(_sessions_of_recipe(view))
    if joined < view.expected_learners:
        return (
            f"only {joined} of {view.expected_learners} expected learners have joined, so start the others, or divide "
            f"the batch among fewer with `atoll resume RUN --new-recipe --expected-learners {max(1, joined)}`"
        )
    # These sites do not adapt to their share, so another number of expected learners would change nothing.
    return "add sites, or restart the present ones with a larger batch or more accumulation"
