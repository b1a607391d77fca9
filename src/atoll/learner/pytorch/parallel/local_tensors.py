"""The values of a sharded tensor (FSDP2, DTensor) that this process holds."""

from collections.abc import Iterable
from typing import Any, cast

import torch
from torch import Tensor, nn


def local_of(tensor: Tensor) -> Tensor:
    """Return the values that this process holds: a DTensor's local part (same memory), or the tensor itself."""
    if not hasattr(tensor, "to_local"):
        return tensor
    with torch.no_grad():  # Otherwise the result is a view that must not be written to.
        return cast(Tensor, tensor.to_local())


def is_fsdp(module: nn.Module) -> bool:
    """Whether `fully_shard` was applied to the module."""
    return any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__)


def reshard(model: nn.Module) -> list[Any]:
    """Reshard FSDP2 parameters, and return their modules.

    A forward pass without a backward pass leaves some unsharded, in temporary memory.
    """
    sharded = [cast(Any, module) for module in model.modules() if is_fsdp(module)]
    reshard_modules(sharded)
    return sharded


def reshard_modules(modules: Iterable[Any]) -> None:
    """Reshard these FSDP2 modules, and let their next all-gather wait for all that Atoll writes after this call."""
    for module in modules:
        module.reshard()
        # With a script's event, the all-gather would wait only for the optimizer, and could see half of an update.
        module.set_post_optim_event(None)
