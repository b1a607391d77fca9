"""The regions that the ranks hold tile a tensor exactly as torch and DeepSpeed split it."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from atoll.errors import ConfigError
from atoll.learner.pytorch.parallel.placements import regions_of
from atoll.learner.ranks.regions import flat_regions

SHAPES = st.lists(st.integers(1, 9), min_size=1, max_size=3)


class Replicate:
    """Stands in for torch's, which is slow to import."""


class Partial:
    """Stands in for torch's."""


@dataclass
class Shard:
    dim: int


@dataclass
class _StridedShard:
    dim: int
    split_factor: int


@dataclass
class Mesh:
    sizes: Sequence[int]
    place: Sequence[int] | None

    def size(self, dim: int) -> int:
        return self.sizes[dim]

    def get_coordinate(self) -> Sequence[int] | None:
        return self.place


@dataclass
class Sharded:
    """What one rank sees of a DTensor."""

    shape: Sequence[int]
    placements: Sequence[Any]
    device_mesh: Mesh
    local: torch.Tensor

    def to_local(self) -> torch.Tensor:
        return self.local


def chunk(tensor: torch.Tensor, count: int, index: int, dim: int) -> torch.Tensor:
    chunks = tensor.chunk(count, dim)
    return chunks[index] if index < len(chunks) else tensor.narrow(dim, 0, 0)


def check_blocks(whole: torch.Tensor, tensor: Sharded) -> None:
    regions = regions_of("weight", tensor)
    assert sum(region.size for region, _ in regions) == tensor.local.numel()
    assert all(torch.equal(region.of(whole), local.of(tensor.local)) for region, local in regions)


@given(SHAPES, st.lists(st.tuples(st.integers(1, 4), st.none() | st.integers(0, 2)), min_size=1, max_size=3), st.data())
def test_shards_and_replicas(shape: list[int], mesh: list[tuple[int, int | None]], data: st.DataObject) -> None:
    whole = local = torch.arange(prod(shape)).view(shape)
    sizes = [size for size, _ in mesh]
    place = [data.draw(st.integers(0, size - 1)) for size in sizes]
    placements = [Replicate() if dim is None else Shard(dim % len(shape)) for _, dim in mesh]
    for size, index, placement in zip(sizes, place, placements, strict=True):
        local = chunk(local, size, index, placement.dim) if isinstance(placement, Shard) else local
    check_blocks(whole, Sharded(shape, placements, Mesh(sizes, place), local))


@given(st.integers(1, 30), st.integers(1, 4), st.integers(2, 4))
def test_fsdp__splits_what_tensor_parallelism_has_left(rows: int, shards: int, model_ranks: int) -> None:
    whole = torch.arange(2 * rows).view(rows, 2)
    placements = [_StridedShard(0, model_ranks), Shard(0)]
    for place in itertools.product(range(shards), range(model_ranks)):
        local = chunk(chunk(whole, model_ranks, place[1], 0), shards, place[0], 0)
        check_blocks(whole, Sharded(whole.shape, placements, Mesh((shards, model_ranks), place), local))


@given(st.integers(1, 30), st.integers(1, 4), st.integers(2, 4))
def test_strided_shard__holds_a_chunk_of_each_part(columns: int, ranks: int, parts: int) -> None:
    whole = torch.arange(2 * columns).view(2, columns)
    for rank in range(ranks):
        local = torch.cat([chunk(chunk(whole, parts, part, 1), ranks, rank, 1) for part in range(parts)], 1)
        check_blocks(whole, Sharded(whole.shape, [_StridedShard(1, parts)], Mesh([ranks], [rank]), local))


@given(st.lists(st.integers(1, 5), max_size=4), st.data())
def test_flat_range__is_a_few_regions_in_order(shape: list[int], data: st.DataObject) -> None:
    whole = torch.arange(prod(shape)).view(shape)
    start, stop = (data.draw(st.integers(0, whole.numel())) for _ in range(2))
    regions = list(flat_regions(shape, start, stop))
    assert [value for region in regions for value in region.of(whole).flatten().tolist()] == list(range(start, stop))
    assert len(regions) <= max(1, 2 * len(shape) - 1)


def test_rank_outside_of_the_mesh__holds_nothing() -> None:
    assert regions_of("weight", Sharded([4], [Shard(0)], Mesh([2], None), torch.zeros(0))) == []


@pytest.mark.parametrize(
    ("placement", "rows", "words"),
    [(Partial(), 4, "placed as .*Partial"), (Shard(0), 3, r"shape \[3\] .* imply \[2\]")],
)
def test_values_that_are_no_blocks__are_refused(placement: Any, rows: int, words: str) -> None:
    with pytest.raises(ConfigError, match=f"'weight' .*{words}"):
        regions_of("weight", Sharded([4], [placement], Mesh([2], [0]), torch.zeros(rows)))
