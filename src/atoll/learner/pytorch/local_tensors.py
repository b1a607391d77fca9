"""Which values of a sharded tensor (FSDP, DTensor) this process holds.

A plain tensor is held completely. For a DTensor (FSDP2, tensor parallelism), each rank of its mesh holds a block, given
by its start and size in each dimension. Nothing here communicates with other ranks.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Any, cast

import torch
from torch import Tensor, nn

from atoll.errors import ConfigError
from atoll.learner.pytorch.names import ModelTensors
from atoll.tensors.layout import TensorSpec


@dataclass(frozen=True, slots=True)
class Region:
    """A block of a tensor."""

    starts: tuple[int, ...]
    shape: tuple[int, ...]
    first: bool
    """Whether this rank uploads the block, if several ranks hold the same values."""

    @property
    def size(self) -> int:
        """Number of values; a rank may hold none."""
        return prod(self.shape)

    def within(self, rows: slice) -> Region:
        """Return the part of the block in these rows of the tensor, counted from the first of them."""
        first, last = max(rows.start, self.starts[0]), min(rows.stop, self.starts[0] + self.shape[0])
        return Region((first - rows.start, *self.starts[1:]), (max(0, last - first), *self.shape[1:]), self.first)

    def of(self, whole: Tensor) -> Tensor:
        """Return a view of the block in a tensor of the full shape, which may have additional trailing dimensions."""
        for dim, (start, size) in enumerate(zip(self.starts, self.shape, strict=True)):
            whole = whole.narrow(dim, start, size)
        return whole


def region_of(name: str, tensor: Tensor, *, first: bool) -> Region:
    """Return the block that this rank holds. first: whether it uploads tensors that all ranks hold completely.

    Raises ConfigError if the placement has no block: partial sums, or FSDP2 combined with tensor parallelism.
    """
    if not hasattr(tensor, "placements"):
        return Region((0,) * tensor.dim(), tuple(tensor.shape), first)
    starts, shape, first = [0] * tensor.dim(), list(tensor.shape), True
    mesh = tensor.device_mesh
    for dim, (placement, coordinate) in enumerate(zip(tensor.placements, mesh.get_coordinate(), strict=True)):
        kind = type(placement).__name__
        if kind == "Replicate":
            first = first and coordinate == 0
        elif kind == "Shard":
            length = shape[placement.dim]
            rows = -(-length // mesh.size(dim))  # torch.chunk splits in the same way
            start = min(coordinate * rows, length)
            starts[placement.dim] += start
            shape[placement.dim] = min(rows, length - start)
        else:
            raise ConfigError(
                f"parameter {name!r} is placed as {placement}, which is not supported yet; shard the model with either "
                "fully_shard or parallelize_module, not both"
            )
    local = tuple(local_of(tensor).shape)
    if local != tuple(shape):
        raise ConfigError(f"parameter {name!r} has shape {list(local)} on this rank, but its mesh implies {shape}")
    return Region(tuple(starts), local, first)


def local_of(tensor: Tensor) -> Tensor:
    """Return the values that this process holds: a DTensor's local part (same memory), or the tensor itself."""
    if not hasattr(tensor, "to_local"):
        return tensor
    with torch.no_grad():  # otherwise the result is a view that must not be written to
        return cast(Tensor, tensor.to_local())


def is_fsdp(module: nn.Module) -> bool:
    """Whether `fully_shard` was applied to the module."""
    return any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__)


def reshard(model: nn.Module) -> list[Any]:
    """Reshard FSDP2 parameters, and return their modules.

    A forward pass without a backward pass leaves some unsharded, in temporary memory.
    """
    sharded = [cast(Any, module) for module in model.modules() if is_fsdp(module)]
    for module in sharded:
        module.reshard()
    return sharded


class LocalTensors(ModelTensors):
    """Like ModelTensors, with the local part of each tensor."""

    def refresh(self) -> None:
        """Update the list of tensors if a module has been added or removed, and reshard FSDP2 parameters."""
        for module in self._sharded:
            module.reshard()
        super().refresh()

    def reload(self) -> None:
        """Update the list of tensors from the model's modules."""
        self._sharded = reshard(self._model)
        super().reload()

    def several(self, specs: tuple[TensorSpec, ...]) -> list[Tensor | None]:
        """Like ModelTensors.several, with the local part of each tensor."""
        whole = super().several(specs)
        if set(map(type, whole)) == {nn.Parameter}:
            return whole
        return [each if each is None or type(each) is nn.Parameter else local_of(each) for each in whole]

    def __getitem__(self, name: str) -> Tensor:
        return local_of(super().__getitem__(name))
