"""How the owner changes a run's plan, and where the run then stands (R53).

A *stage* is the part of a run under one plan. An edited recipe continues as in data-parallel training: at the same
token count, in its own schedule. For example, after 60B tokens, a recipe of 66B continues at 91%, whatever its batch.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from atoll.errors import ConfigError
from atoll.plan.model_settings import differences, updated_settings
from atoll.plan.proposals import plan_of
from atoll.protocol.config import NO_LENGTH, Length
from atoll.protocol.hyperparameters import describe
from atoll.protocol.plan import Plan, PlanOptions, Proposal, describe_length, in_tokens


class Position(NamedTuple):
    """How far a run has come under a plan."""

    plan: Plan
    progress: float
    tokens: float
    epochs: float

    def progress_under(self, new: Plan) -> float:
        """Return the progress of the same model under another plan. It exceeds 1 if that plan is too short."""
        old = self.plan
        if self.progress >= 1 and new.length == old.length:
            return 1.0
        if new.length.tokens:
            return self.tokens / new.length.tokens
        if new.length.epochs:
            return self.epochs / new.length.epochs
        return self.progress * old.length.steps / new.length.steps

    def check_can_continue(self, new: Plan, *, is_adopted: bool) -> None:
        """Raise ConfigError unless this position is known under another plan, and leaves something to train."""
        old = self.plan
        if new.length.unit not in (old.length.unit, "tokens"):
            raise ConfigError(f"the run lasts {old.length}, so it cannot last {new.length}; give the length in tokens")
        if is_adopted and _counts_tokens(new) and not _counts_tokens(old):
            raise ConfigError(
                "the run has adopted a checkpoint without its batch, so it cannot count tokens; keep its length in "
                "steps, and state no batch"
            )
        progress = self.progress_under(new)
        if progress >= 1 and new.length != old.length:
            raise ConfigError(
                f"the run has already trained {_part_of(new.length, progress)}, so a recipe of "
                f"{new.describe_length()} leaves nothing to train; a length is always the total, so give a greater one"
            )


def _counts_tokens(plan: Plan) -> bool:
    return bool(plan.length.tokens or plan.batch_tokens)


def _part_of(length: Length, share: float) -> Length:
    return Length(round(share * length.steps), round(share * length.tokens), share * length.epochs)


def next_plan(present: Plan, proposal: Proposal, given: PlanOptions) -> Plan:
    """Return the plan for an edited script. Earlier options still win over it, unless the owner gives others.

    Raises:
        ConfigError: The script has another model, or its length is invalid.
    """
    for difference in differences(present.model_settings, proposal.model_settings):
        if not difference.is_changeable:
            raise ConfigError(f"{difference.describe()}, and a run cannot change that")
    options = present.options_with(given)
    if proposal.length == NO_LENGTH and options.length == NO_LENGTH:
        options = options._replace(length=present.length)
    plan = plan_of(proposal._replace(batch_tokens=proposal.batch_tokens or present.batch_tokens), options)
    # Once the script agrees with the owner's length, sites with any other length are outdated again.
    is_scripts_length = in_tokens(proposal.length, plan.batch_tokens) == plan.length
    return replace(
        plan,
        model_settings=updated_settings(present.model_settings, proposal.model_settings),
        hyperparameters=proposal.hyperparameters,
        has_owners_length=not is_scripts_length,
        is_confirmed=True,
    )


def plan_with_options(present: Plan, given: PlanOptions) -> Plan:
    """Return the plan with only the owner's options changed. Raises ConfigError."""
    length = in_tokens(present.length, present.batch_tokens)
    proposal = Proposal(length, present.batch_tokens, present.model_settings)
    plan = plan_of(proposal, present.options_with(given))
    # The run keeps its tokens, so the steps in the unchanged configs no longer give its length.
    has_other_batch = present.batch_tokens not in (0, plan.batch_tokens)
    has_owners_length = plan.has_owners_length or has_other_batch
    return replace(
        plan,
        has_owners_length=has_owners_length,
        is_confirmed=present.is_confirmed,
        hyperparameters=present.hyperparameters,
    )


def describe_differences(old: Plan, new: Plan) -> Iterator[str]:
    """Yield a phrase for each part of the plan that has changed."""
    if new.describe_length() != old.describe_length():
        yield f"{new.describe_length()} instead of {old.describe_length()}"
    if new.sites != old.sites:
        yield f"expected-learners={new.sites} instead of {old.sites}"
    for name, old_value, new_value in differences(old.model_settings, new.model_settings):
        yield f"{name:.80}={new_value:.80} instead of {old_value:.80}"
    old_values = dict(old.hyperparameters)
    for name, values in new.hyperparameters:
        if name not in old_values:
            yield f"{name}={describe(values)}"
        elif values != old_values[name]:
            yield f"{name}={describe(values)} instead of {describe(old_values[name])}"


def describe_trained(plan: Plan, progress: float) -> str:
    """Return how much of the run's length is done, such as "1,024 tokens, or 2 steps of 512 tokens"."""
    trained = _part_of(plan.length, progress)
    if trained.tokens and plan.batch_tokens:
        return f"{trained}, or {describe_length(trained, plan.batch_tokens)}"
    return str(trained) or "nothing"


def describe_position(plan: Plan, progress: float) -> str:
    """Return a text such as "at 91%, with 6,000 tokens left"."""
    left = _part_of(plan.length, 1 - progress)
    return f"at {progress:.0%}, with {str(left) or 'nothing'} left"
