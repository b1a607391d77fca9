"""Plain tensors that do not show how they are split, and whose training program declares it, as Megatron's does."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor

from atoll.learner.ranks.regions import Region

ATTRIBUTE = "atoll_shard"


class Shard(NamedTuple):
    """What a local tensor is of the whole model."""

    name: str
    shape: tuple[int, ...]
    """Name and shape in the whole model."""
    regions: list[tuple[Region, Region]]
    """Each of its blocks, in the whole tensor and in the local one."""
    master: Tensor | None = None
    """The fp32 values that the optimizer steps, and then copies into the model. None for a buffer."""
    master_range: range = range(0)
    """Their place in the flattened local tensor."""


def declare(tensor: Tensor, shard: Shard) -> None:
    """Call this for all tensors of a model before `atoll.join`."""
    setattr(tensor, ATTRIBUTE, shard)


def shard_of(tensor: Tensor | None) -> Shard | None:
    """Return what was declared for a tensor."""
    return getattr(tensor, ATTRIBUTE, None)
