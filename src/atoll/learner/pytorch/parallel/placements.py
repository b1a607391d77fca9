"""Which blocks of a DTensor one rank holds, given its placements. Nothing here communicates with other ranks."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from math import prod
from typing import Any

from atoll.errors import ConfigError
from atoll.learner.pytorch.parallel import zero
from atoll.learner.pytorch.parallel.declared import shard_of
from atoll.learner.pytorch.parallel.local_tensors import local_of
from atoll.learner.ranks.regions import Region

SHARD = "Shard"
STRIDED = "_StridedShard"
REPLICATE = "Replicate"
"""Class names of torch's placements. Importing the classes takes most of a second."""


def regions_of(name: str, tensor: Any) -> list[tuple[Region, Region]]:
    """Return each block that this rank holds of a tensor: its region in the whole tensor, and in the local one.

    Raises ConfigError for partial sums, which are no blocks.
    """
    if (shard := shard_of(tensor)) is not None:
        return shard.regions
    if not hasattr(tensor, "placements"):
        return [(Region.whole(zero.shape_of(tensor)),) * 2]
    local_shape = local_of(tensor).shape
    mesh = tensor.device_mesh
    indices = [[range(size)] for size in tensor.shape]
    if (coordinate := mesh.get_coordinate()) is None:
        return []
    for mesh_dim, split_factor in _splits(name, tensor):
        dim = tensor.placements[mesh_dim].dim
        count = mesh.size(mesh_dim)
        parts = (_chunk(indices[dim], split_factor, part) for part in range(split_factor))
        indices[dim] = [run for part in parts for run in _chunk(part, count, coordinate[mesh_dim])]
    if (shape := [sum(map(len, runs)) for runs in indices]) != list(local_shape) and prod(shape) + prod(local_shape):
        raise ConfigError(
            f"parameter {name!r} has shape {list(local_shape)} on this rank, but its placements imply {shape}; split "
            "it as torch.chunk does"
        )
    starts = [zip(runs, itertools.accumulate(map(len, runs), initial=0), strict=False) for runs in indices]
    return [_regions(corner) for corner in itertools.product(*starts)]


def _splits(name: str, tensor: Any) -> list[tuple[int, int]]:
    """Return the mesh dimensions that split the tensor, in the order in which they do, each with its split factor."""
    splits: list[tuple[int, int]] = []
    for mesh_dim, placement in reversed(list(enumerate(tensor.placements))):
        kind = type(placement).__name__
        if kind == REPLICATE:
            continue
        if kind not in (SHARD, STRIDED):
            raise ConfigError(f"parameter {name!r} is placed as {placement}; redistribute it to Shard or Replicate")
        split_factor = placement.split_factor if kind == STRIDED else 1
        later = [each for each, _ in splits if tensor.placements[each].dim == placement.dim]
        if split_factor > 1 and split_factor == prod(map(tensor.device_mesh.size, later)):
            splits.append((mesh_dim, 1))  # FSDP2 splits what tensor parallelism has left, even if that is uneven
        else:
            splits.insert(0, (mesh_dim, split_factor))
    return splits


def _chunk(runs: list[range], count: int, index: int) -> list[range]:
    """Return one of `count` chunks of these indices, as `torch.chunk` cuts them."""
    size = -(-sum(map(len, runs)) // count)
    start = index * size
    stop = (index + 1) * size
    found = []
    for run in runs:
        found.append(run[max(0, start) : max(0, stop)])
        start = start - len(run)
        stop = stop - len(run)
    return [run for run in found if run]


def _regions(corner: Sequence[tuple[range, int]]) -> tuple[Region, Region]:
    shape = tuple(len(run) for run, _ in corner)
    return Region(tuple(run.start for run, _ in corner), shape), Region(tuple(start for _, start in corner), shape)
