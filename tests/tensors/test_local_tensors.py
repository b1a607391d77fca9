"""The blocks that the ranks of a mesh hold tile a tensor as torch.chunk does."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from atoll.errors import ConfigError
from atoll.learner.pytorch.local_tensors import local_of, region_of


class Replicate:
    """As torch's."""


@dataclass
class Shard:
    dim: int


class Partial:
    """As torch's."""


@dataclass
class Mesh:
    sizes: tuple[int, ...]
    place: tuple[int, ...]

    def size(self, dim: int) -> int:
        return self.sizes[dim]

    def get_coordinate(self) -> tuple[int, ...]:
        return self.place


class Sharded:
    """What one rank sees of a DTensor: without a process group."""

    def __init__(self, whole: torch.Tensor, placements: Sequence[Any], mesh: Mesh) -> None:
        self.shape, self.placements, self.device_mesh = whole.shape, placements, mesh
        for size, place, placement in zip(mesh.sizes, mesh.place, placements, strict=True):
            if isinstance(placement, Shard):
                chunks = torch.chunk(whole, size, placement.dim)
                nothing = whole.narrow(placement.dim, 0, 0)
                whole = chunks[place] if place < len(chunks) else nothing
        self.local = whole

    def dim(self) -> int:
        return len(self.shape)

    def to_local(self) -> torch.Tensor:
        return self.local


@given(
    shape=st.lists(st.integers(1, 7), min_size=1, max_size=3),
    sizes=st.lists(st.integers(1, 4), min_size=1, max_size=2),
    dims=st.lists(st.one_of(st.none(), st.integers(0, 2)), min_size=2, max_size=2),
)
def test_every_value_is_handed_in_once_by_the_rank_that_holds_it(
    shape: list[int], sizes: list[int], dims: list[int | None]
) -> None:
    whole = torch.arange(torch.Size(shape).numel()).view(shape)
    placements = [Replicate() if dim is None else Shard(dim % len(shape)) for dim in dims[: len(sizes)]]
    uploaded = torch.zeros(shape, dtype=torch.int64)
    for place in torch.cartesian_prod(*[torch.arange(size) for size in sizes]).view(-1, len(sizes)).tolist():
        tensor: Any = Sharded(whole, placements, Mesh(tuple(sizes), tuple(place)))
        region = region_of("weight", tensor, first=True)
        assert torch.equal(region.of(whole), local_of(tensor))
        if region.first:
            region.of(uploaded).add_(1)
    assert torch.equal(uploaded, torch.ones_like(uploaded))


def test_what_has_no_block__is_refused_by_its_name() -> None:
    tensor: Any = Sharded(torch.zeros(4), [Partial()], Mesh((2,), (0,)))
    with pytest.raises(ConfigError, match=r"'weight' is placed as .*Partial.* not supported"):
        region_of("weight", tensor, first=True)
