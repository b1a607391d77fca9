"""Lets a trainer follow `--recipe-batch-tokens`.

Trainers count their batches in rows, so a few batches are measured. A trainer then joins as a loop of one's own does.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from statistics import fmean
from typing import Any

from atoll.common.script_state import shares_data
from atoll.learner.pytorch.data.replay import global_seed
from atoll.learner.pytorch.parallel.parallelism import place_in
from atoll.learner.recipe_share import fetch_options
from atoll.plugin.trainers import all_gather, batch_size, highest, process_rank
from atoll.protocol.ticket import is_off

MEASURED_BATCHES = 8


@dataclass(frozen=True)
class TrainerRecipe:
    """A trainer's batch, measured in tokens."""

    script_accumulation: int
    micro_batch_tokens: int
    """Tokens of one rank in one pass."""
    batch_varies: bool

    def join_arguments(self) -> dict[str, float]:
        """Return the arguments of `atoll.join` that state this batch."""
        # The option replaces this batch. It only reveals a slip such as 4B instead of 4M.
        script_tokens = self.micro_batch_tokens * self.script_accumulation * place_in("process_group", None).ranks
        return {"batch_tokens": script_tokens, "micro_batch_tokens": self.micro_batch_tokens}


def fetch_trainer_recipe(loader: Iterable[Any], accumulation: int, given: Mapping[str, Any]) -> TrainerRecipe | None:
    """Return the recipe if the run has `--recipe-batch-tokens`. Call this on all ranks, if the accumulation may change.

    Args:
        loader: This rank's training batches.
        accumulation: The trainer's batches per step.
        given: The user's arguments for `atoll.join`.

    Raises:
        JoinError: The syncer does not answer, or refuses this site.
    """
    if is_off() or not shares_data() or given.get("shared") is False:
        return None
    options = fetch_options(process_rank(), all_gather, given.get("address"), given.get("timeout_s"))
    if not options.divides or not options.batch_tokens:
        return None
    return TrainerRecipe(accumulation, *_measure(loader))


def accumulation_of(learner: Any, script_accumulation: int, recipe: TrainerRecipe | None) -> int:
    """Return the batches per step with which the fleet has about the recipe's batch, or else the script's."""
    if recipe is not None:
        return int(learner.accumulation)
    return max(1, round(script_accumulation / int(learner.batch_divisor)))


def _measure(loader: Iterable[Any]) -> tuple[int, bool]:
    """Return the tokens in a micro-batch, and whether that is only a mean. Padding counts if the shape is fixed."""
    with global_seed(0):
        batches = list(islice(loader, MEASURED_BATCHES))
    padded = [int(batch_size(_without_masks(batch))) for batch in batches] or [1]
    largest, negated_smallest = highest(max(padded), -min(padded))
    if largest == -negated_smallest:
        return largest, False
    own_mean = round(fmean([int(batch_size(batch)) for batch in batches] or [1]))
    means = [int.from_bytes(data) for data in all_gather(own_mean.to_bytes(8))]
    return max(1, round(fmean(means))), True


def _without_masks(batch: Any) -> Any:
    if not isinstance(batch, Mapping):
        return batch
    return {key: value for key, value in batch.items() if not str(key).endswith("attention_mask")}
