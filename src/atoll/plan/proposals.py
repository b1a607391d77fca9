"""Turns the first proposal into the plan, and checks every later site against it (R46, R53)."""

from collections.abc import Iterator

from atoll.errors import ConfigError
from atoll.plan.model_settings import conflict
from atoll.protocol.config import NO_LENGTH, Length, RunConfig
from atoll.protocol.plan import (
    NEW_RECIPE_COMMAND,
    NO_LENGTH_GIVEN,
    Plan,
    PlanOptions,
    Proposal,
    Purpose,
    describe_length,
    in_tokens,
)
from atoll.protocol.recipe import Recipe


def plan_of(proposal: Proposal, options: PlanOptions, *, is_pretrained: bool = False) -> Plan:
    """Return the plan that follows from one site's script and the owner's options.

    Args:
        proposal: What the script states.
        options: What the owner has given.
        is_pretrained: Whether the run is known to begin with pretrained weights.

    Raises:
        ConfigError: The length is missing or out of range.
    """
    batch_tokens = options.batch_tokens or proposal.batch_tokens
    stated_length = options.length if options.length.amount else proposal.length
    length = in_tokens(stated_length, batch_tokens)
    if length == NO_LENGTH:
        raise ConfigError(NO_LENGTH_GIVEN)
    length.check()
    if 0 < length.tokens < options.batch_tokens:
        raise ConfigError(
            f"--recipe-batch-tokens {batch_tokens:,} exceeds the run's length of {length}; give the tokens of one step"
        )
    purpose = Purpose.PRETRAINING if batch_tokens and not is_pretrained else Purpose.FINE_TUNING
    return Plan(
        length=length,
        batch_tokens=batch_tokens,
        sites=options.sites or 1,
        purpose=purpose if options.purpose is None else options.purpose,
        model_settings=proposal.model_settings,
        has_owners_length=options.length != NO_LENGTH,
        has_owners_batch=options.batch_tokens > 0,
    )


def plan_conflict(plan: Plan, proposal: Proposal) -> str | None:
    """Return how a site's script differs from the run's plan; None if it fits."""
    difference = conflict(plan.model_settings, proposal.model_settings)
    if difference is not None:
        return difference
    if proposal.batch_tokens and not plan.batch_tokens:
        return (
            f"the learner states a batch of {proposal.batch_tokens:,} tokens, but each site of this run keeps its own, "
            "as with --private-data"
        )
    has_other_batch = proposal.batch_tokens not in (0, plan.batch_tokens)
    if not has_other_batch and not _has_other_length(plan, proposal):
        return None
    proposed = describe_length(proposal.length, proposal.batch_tokens)
    return f"the recipe has {plan.describe_length()} in the run and {proposed} in the learner"


def _has_other_length(plan: Plan, proposal: Proposal) -> bool:
    if plan.has_owners_length or proposal.length == NO_LENGTH:
        return False
    # Sites with their own batches may derive different lengths from one script, unless the owner has chosen one.
    is_binding = plan.batch_tokens > 0 or plan.is_confirmed
    return is_binding and in_tokens(proposal.length, plan.batch_tokens) != in_tokens(plan.length, plan.batch_tokens)


def unmet_requests(config: RunConfig, plan: Plan, asked: Length, recipe: Recipe) -> Iterator[str]:
    """Yield a warning with a remedy for each request of a script that the run does not follow.

    Args:
        config: The run's settings.
        plan: The run's plan.
        asked: The length that the script asks for.
        recipe: The script's recipe.
    """
    length = plan.length
    is_script_budget = asked.tokens and recipe.declared is None
    is_overridden = length.tokens and not is_script_budget  # The operator has set this budget on purpose.
    asked_slots = config.in_whole_slots(in_tokens(asked, plan.batch_tokens))
    is_other_length = asked != NO_LENGTH and asked_slots != config.in_whole_slots(length)
    if is_other_length and not is_overridden:
        yield f"this run lasts {length}, not the {asked} that the script asks for; {_how_to_last(asked, length)}"
    if recipe.tiny_steps and config.payload != "fp32" and not config.bits:
        # The format is fixed for a run. A new run chooses fp32, and --init lets it keep this run's model.
        yield "this run exchanges bf16, which is too coarse for the script's learning rate; start a new run with --init"


def _how_to_last(asked: Length, length: Length) -> str:
    if asked.unit == length.unit and asked.amount > length.amount:
        return f"to extend it, use `atoll set RUN {asked.unit}={asked.amount:.16g}` in another terminal"
    if asked.unit in (length.unit, "tokens"):
        return f"to change that, use {NEW_RECIPE_COMMAND} with --{asked.unit} {asked.amount:.16g}"
    return "to use the script's length, start a new run"
