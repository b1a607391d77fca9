"""Declares how Megatron has split a model, from what it knows for its own distributed checkpoints."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import Tensor

from atoll.errors import ConfigError
from atoll.learner.pytorch.parallel.declared import Shard, declare
from atoll.learner.ranks.regions import Region


def declare_shards(chunks: list[Any], optimizers: list[Any] | None = None) -> None:
    """Declare this rank's parts of the model, given without wrappers.

    optimizers: Megatron's, without their chain. None: the weights are only loaded, so they need no master weights.
    """
    masters = {id(parameter): master for each in optimizers or () for parameter, *master in _masters(each)}
    for chunk in chunks:
        sharded = chunk.sharded_state_dict()
        for name, tensor in (*chunk.named_parameters(), *chunk.named_buffers()):
            if name in sharded:
                # Other ranks may have all of its master weights.
                nothing = (tensor.new_empty(0), range(0)) if tensor.requires_grad and optimizers is not None else ()
                declare(tensor, Shard(*_place_of(name, sharded[name], tensor), *masters.get(id(tensor), nothing)))
            elif tensor.requires_grad:
                raise ConfigError(f"Megatron does not say how {name!r} is split; use a layer that it can checkpoint")


def _masters(optimizer: Any) -> Iterator[tuple[Tensor, Tensor, range]]:
    """Yield the parameters that this rank steps, each with its master weights and their place in it."""
    if hasattr(optimizer, "model_param_group_index_map"):
        for parameter, (group, index) in optimizer.model_param_group_index_map.items():
            held = optimizer._get_model_param_range_map(parameter)["param"]
            yield parameter, optimizer.param_groups[group]["params"][index], range(held.start, held.end)
        return
    copied = {id(each.main_param): each for group in getattr(optimizer, "float16_groups", ()) for each in group}
    for master in (each for group in optimizer.param_groups for each in group["params"]):
        yield copied.get(id(master), master), master, range(master.numel())


def _place_of(name: str, sharded: Any, tensor: Tensor) -> tuple[str, tuple[int, ...], list[tuple[Region, Region]]]:
    """A checkpoint stacks layers and experts along extra axes. Here, their numbers become part of the name."""
    first, *_ = parts = sharded.build() if hasattr(sharded, "build") else [sharded]
    is_known = all(part.key == first.key and part.local_shape[1:] == tensor.shape[1:] for part in parts)
    if not is_known or sum(part.local_shape[0] for part in parts) != len(tensor):
        raise ConfigError(f"Atoll does not support the way in which Megatron splits {name!r}; use a GPT model")
    stacked = first.prepend_axis_num
    regions = []
    row = 0
    for part in parts:  # the gate and the projection of SwiGLU are one local tensor
        shape = tuple(part.local_shape)
        regions.append((Region(tuple(part.global_offset[stacked:]), shape), Region.whole(shape).shifted(row)))
        row += shape[0]
    return ".".join([first.key, *map(str, first.global_offset[:stacked])]), tuple(first.global_shape[stacked:]), regions
