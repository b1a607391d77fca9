"""Which ranks read different batches. The script states that as `data_group=`, unless its meshes leave no doubt.

DDP, FSDP2 and HSDP average gradients over ranks with different batches. Any other mesh is ambiguous: tensor parallelism
splits a weight over ranks with the same batch, and expert parallelism splits it in the same way over different batches.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch.distributed as dist
from torch import nn

from atoll.common.worker_state import Place
from atoll.errors import ConfigError
from atoll.learner.pytorch.parallel.local_tensors import is_fsdp
from atoll.learner.pytorch.parallel.parallelism import place_in

REMEDY = 'pass the ranks with different batches to atoll.join, as in data_group=mesh["dp"]'


def data_place_of(model: nn.Module, data_group: Any) -> Place | None:
    """Return this rank's position in `data_group`; None if there is none, and the model needs none.

    Raises:
        ConfigError: `data_group` is invalid, or the model needs it.
    """
    if data_group is None:
        _check_meshes(model)
        return None
    if getattr(data_group, "ndim", 0) <= 1:
        return place_in("data_group", data_group)
    ranks = _ranks_in(data_group)
    if dist.get_rank() not in ranks:
        raise ConfigError("data_group= is a mesh that this process is not in; give each process its own mesh")
    return Place(ranks.index(dist.get_rank()), len(ranks))


def averaging_ranks(model: nn.Module) -> int:
    """Return the number of ranks over which DDP or FSDP2 averages the gradients; 0 if the model has neither."""
    wrappers = (module for module in model.modules() if isinstance(module, nn.parallel.DistributedDataParallel))
    sizes = [wrapper.process_group.size() for wrapper in wrappers]
    sizes += [mesh.size() for mesh in _fsdp_meshes(model)]
    return int(max(sizes, default=0))


def _check_meshes(model: nn.Module) -> None:
    """Raise ConfigError unless FSDP2's mesh contains all others, and is not flattened from several dimensions."""
    meshes = {tensor.device_mesh: name for name, tensor in model.named_parameters() if hasattr(tensor, "placements")}
    if not meshes:
        return
    fsdp_mesh = max(_fsdp_meshes(model), key=lambda mesh: mesh.size(), default=None)
    fsdp_ranks = set() if fsdp_mesh is None else set(_ranks_in(fsdp_mesh))
    for mesh, name in meshes.items():
        if mesh.size() > 1 and not fsdp_ranks.issuperset(_ranks_in(mesh)):
            raise ConfigError(
                f"parameter {name!r} is on the mesh {_describe(mesh)}, whose ranks may share a batch or not; {REMEDY}"
            )
    if fsdp_mesh is not None and _is_flattened(fsdp_mesh):
        raise ConfigError(
            f"FSDP2's mesh {_describe(fsdp_mesh)} joins several dimensions of {_describe(_root_of(fsdp_mesh))}, whose "
            f"ranks may share a batch or not; {REMEDY}"
        )


def _fsdp_meshes(model: nn.Module) -> Iterator[Any]:
    """Yield the meshes that `fully_shard` and `replicate` got. A parameter's placements do not show them."""
    for module in filter(is_fsdp, model.modules()):
        state = module._get_fsdp_state()
        # Older versions of PyTorch have at most one group per module.
        groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
        yield from (group.mesh_info.mesh for group in groups if group is not None)


def _is_flattened(mesh: Any) -> bool:
    """Return whether a mesh spans more dimensions of its root than it has itself, as for context parallelism."""
    coordinates = np.nonzero(np.isin(_root_of(mesh).mesh.tolist(), _ranks_in(mesh)))
    spanned_dims = sum(len(set(along_dim)) > 1 for along_dim in coordinates)
    return bool(spanned_dims > sum(size > 1 for size in mesh.shape))


def _root_of(mesh: Any) -> Any:
    if hasattr(mesh, "_get_root_mesh"):
        return mesh._get_root_mesh()
    return dist.device_mesh._mesh_resources.get_root_mesh(mesh)  # PyTorch 2.9


def _ranks_in(mesh: Any) -> list[int]:
    ranks: list[int] = mesh.mesh.flatten().tolist()
    return ranks


def _describe(mesh: Any) -> str:
    """Format a mesh as in "(dp=2, tp=4)"."""
    labels = [f"{name}=" for name in mesh.mesh_dim_names or ()] or [""] * mesh.ndim
    sizes = ", ".join(f"{label}{size}" for label, size in zip(labels, mesh.shape, strict=True))
    return f"({sizes})"
