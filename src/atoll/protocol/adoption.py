"""Lets a run continue the checkpoint of plain training, at its position in the budget and the schedule (R55)."""

from __future__ import annotations

from atoll.protocol.config import RunConfig
from atoll.protocol.initial_weights import InitialWeights
from atoll.protocol.stages import Position

REPEATS = (
    "Atoll reads all the data, in a new order. If plain training has read a tenth of it, a tenth of the new samples "
    "are repeats; to avoid them, remove the files that it has read"
)


def adopted_position(config: RunConfig, weights: InitialWeights) -> Position:
    """Return the position of a plain checkpoint. With `--tokens` or `--steps`, it counts toward that length."""
    tokens = _trained_tokens(config, weights)
    if config.tokens:
        return Position(config, tokens / config.tokens, tokens, epochs=0.0)
    # The run's steps are rounded up to whole slots, which must not move the script's schedule.
    has_scripts_length = abs(weights.progress * config.steps - weights.step) < config.interval // config.fragments
    progress = weights.progress if has_scripts_length else weights.step / config.steps
    return Position(config, progress, tokens, epochs=0.0)


def _trained_tokens(config: RunConfig, weights: InitialWeights) -> float:
    """Return a checkpoint's tokens. Without a batch, the script's length stands for the run's tokens, if it has any."""
    if config.declared_tokens:
        return weights.progress * config.declared_tokens
    if config.tuned_batch_tokens:
        return weights.step * config.tuned_batch_tokens
    return weights.progress * config.tokens


def checkpoint_conflict(config: RunConfig, weights: InitialWeights) -> str | None:
    """Return why a new run cannot begin with a site's half-finished training, with a remedy; None if it can."""
    if not weights.step:
        return None
    state = f"this site has a checkpoint of plain training at step {weights.step:,} ({weights.checkpoint})"
    if not config.adopt:
        return f"{state}; to continue from there, start the run with --adopt; to start at step 0, {weights.remedy}"
    if config.epochs or not weights.progress:
        return f"{state}, but its position is unknown; give the script a length in steps, and the run no --epochs"
    if adopted_position(config, weights).progress >= 1:
        return f"{state}, which leaves nothing to train; a length is always the total, so give the recipe a greater one"
    return None
