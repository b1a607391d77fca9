"""The one interface to all kinds of parallelism: the blocks that this rank holds of the trained weights.

A *block* is a rectangle of one of the whole model's tensors. Under FSDP2, a rank holds one block of each tensor. Under
ZeRO, it holds a range of the flattened tensor, which makes up several blocks.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from torch import Tensor, nn

from atoll.errors import ConfigError
from atoll.learner.pytorch.names import ModelTensors, name_order
from atoll.learner.pytorch.parallel import zero
from atoll.learner.pytorch.parallel.declared import shard_of
from atoll.learner.pytorch.parallel.local_tensors import local_of, reshard, reshard_modules
from atoll.learner.pytorch.parallel.parallelism import GlobalNames
from atoll.learner.pytorch.parallel.placements import regions_of
from atoll.learner.ranks.regions import Block, Region, flat_regions
from atoll.tensors.layout import CONSTANT, TensorSpec

View = Callable[[Tensor], Tensor]


class HeldBlocks(ModelTensors):
    """Maps the key of each block to its values. A block that is a whole local tensor has its name as the key."""

    def __init__(self, model: nn.Module, names: GlobalNames | None = None) -> None:
        super().__init__(model)
        self.names = names or GlobalNames(model)
        self._name_order = name_order(model)
        self._parts: dict[str, tuple[str, View]] = {}
        self._masters = zero.MasterWeights(model.parameters())
        self.has_masters = any(map(zero.is_managed, model.parameters()))
        self.is_trained = any(parameter.requires_grad for parameter in model.parameters())

    def refresh(self) -> None:
        """Update the list of tensors if a module has been added or removed, and reshard FSDP2 parameters."""
        reshard_modules(self._sharded)
        super().refresh()

    def reload(self) -> None:
        """Update the list of tensors from the model's modules."""
        self._sharded = reshard(self._model)
        super().reload()

    def whole_spec(self, local: TensorSpec) -> TensorSpec:
        """Return the tensor of the whole model that a local one belongs to."""
        names = set(map(self.names.name, (local.name, *local.aliases)))
        name, *aliases = sorted(names.union(*map(self.names.tied_to, names)), key=self._name_order)
        if local.kind == CONSTANT:
            # Repeat the local bytes as a placeholder of the full size. `assign_roles` later fills in each rank's rows.
            local = replace(local, value=local.value * self.names.stack_of(local.name).ranks)
        elif self.has_masters:  # The model may have 16 bits, but the run trains its master weights.
            local = replace(local, dtype="float32")
        return replace(local, name=name, aliases=tuple(aliases), shape=self.whole_shape(local.name))

    def whole_shape(self, local: str) -> tuple[int, ...]:
        """Return the shape that a local tensor has in the whole model."""
        shard = shard_of(self.tensor(local))
        if shard is not None:
            return shard.shape
        shape = zero.shape_of(self.tensor(local))
        ranks = self.names.stack_of(local).ranks
        if ranks > 1 and not shape:
            raise ConfigError(f"expert {local!r} is a scalar, so it cannot be stacked; give it the shape [1]")
        return (ranks * shape[0], *shape[1:]) if ranks > 1 else shape

    def blocks(self, local: str, name: str) -> list[Block]:
        """Return the blocks of a local tensor, whose name in the whole model is `name`."""
        tensor = self.tensor(local)
        experts_rank = self.names.stack_of(local).rank
        rows_of_lower_ranks = experts_rank * zero.shape_of(tensor)[0] if experts_rank else 0
        blocks = []
        for index, (region, view) in enumerate(_parts_of(local, tensor)):
            key = local if view is None else f"{local} (part {index})"
            if view is not None:
                self._parts[key] = local, view
            blocks.append(Block(key, name, region.shifted(rows_of_lower_ranks)))
        return blocks

    def release(self, written: Iterable[str] = ()) -> None:
        """End an access to the blocks. `written` names the local tensors that have changed, on any rank."""
        if self.has_masters:
            self._masters.release(filter(zero.is_managed, map(self.tensor, written)))

    def tensor(self, local: str) -> Tensor:
        """Return a tensor as the script and its optimizer see it."""
        return super().__getitem__(local)

    def several(self, specs: tuple[TensorSpec, ...]) -> list[Tensor | None]:
        """Like ModelTensors.several, with this rank's values of each block."""
        if self._parts:
            return [self.get(spec.name) for spec in specs]
        whole = super().several(specs)
        if set(map(type, whole)) == {nn.Parameter}:
            return whole
        return [None if tensor is None else local_of(tensor) for tensor in whole]

    def __getitem__(self, key: str) -> Tensor:
        if key not in self._parts:
            return local_of(self.tensor(key))
        local, view = self._parts[key]
        tensor = self.tensor(local)
        values = self._masters[tensor] if zero.is_managed(tensor) else local_of(tensor).detach()
        return view(values)


def _parts_of(name: str, tensor: Tensor) -> list[tuple[Region, View | None]]:
    """Return this rank's regions of the whole tensor, each with a function that selects its local values.

    The function is None if the region is the entire local tensor.
    """
    regions = regions_of(name, tensor)
    if not zero.is_managed(tensor):
        return [(region, local.of if len(regions) > 1 else None) for region, local in regions]
    # Under ZeRO, this rank has only a flat range of the local tensor's master weights. Cut that range into rectangles,
    # and intersect each rectangle with the tensor's regions.
    held = zero.range_of(tensor)
    parts = list[tuple[Region, View | None]]()
    start = 0
    for flat in flat_regions(zero.shape_of(tensor), held.start, held.stop):
        for region, local in regions:
            common = flat.common(local)
            if common.size:
                parts.append((common.relative_to(local, region), partial(_view_in_flat_values, start, flat, common)))
        start += flat.size
    return parts


def _view_in_flat_values(start: int, flat: Region, part: Region, values: Tensor) -> Tensor:
    """Return a view of `part`, which lies within the region `flat`. That region's values begin at `values[start]`."""
    flat_values = values[start : start + flat.size].view(flat.shape)
    return part.relative_to(flat).of(flat_values)
