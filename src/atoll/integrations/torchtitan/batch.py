"""Gives a torchtitan site its share of the recipe's batch."""

import math
from typing import Any

from atoll.plugin import SiteBatch, TorchJob


def divide_batch(job: TorchJob, config: Any, engine: Any) -> None:
    """Write this site's share to the config."""
    training = config.training
    states_global_batch = training.num_tokens_per_train_step > 0
    batch_tokens = training.num_tokens_per_train_step if states_global_batch else None
    configured = _site_batch(config, engine.parallelism_context)
    elastic = not _captures_whole_steps(training, engine.device)
    batch = job.divide_batch(configured, batch_tokens=batch_tokens, steps=training.steps, elastic=elastic)
    if batch is not None:
        training.num_tokens_per_microbatch_per_dp_rank = batch.micro_rows * batch.row_tokens
        training.num_tokens_per_train_step = batch.tokens


def _captures_whole_steps(training: Any, device: Any) -> bool:
    """Return whether one graph holds all passes of a step, whose number then cannot change."""
    has_variable_passes = training.disable_accelerator_graphs or training.accelerator_graph_per_microbatch_group
    return device.type != "cpu" and not has_variable_passes


def _data_ranks(layout: Any) -> int:
    """Return the number of ranks that read different batches."""
    return int(layout.get_mesh("dp").size()) if layout.dp_enabled else 1


def _site_batch(config: Any, layout: Any) -> SiteBatch:
    # torchtitan's micro-batch is one flat run of tokens. It may shrink only by whole contexts, so that documents keep
    # their length, and must stay divisible among the ranks of tensor and context parallelism.
    micro_tokens = config.training.num_tokens_per_microbatch_per_dp_rank
    row_tokens = math.lcm(config.model.max_context_length, layout.tp * layout.cp)
    if micro_tokens % row_tokens:
        row_tokens = micro_tokens
    pipeline_batches = config.parallelism.num_pp_microbatches if layout.pp_enabled else 1
    return SiteBatch(
        row_tokens=row_tokens, replicas=_data_ranks(layout) * pipeline_batches, micro_rows=micro_tokens // row_tokens
    )
