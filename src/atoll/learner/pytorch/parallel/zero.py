"""ZeRO, in DeepSpeed and in Megatron: the optimizer steps fp32 master weights, and overwrites the model with them.

Each rank holds one range of a flattened parameter's master weights, and Atoll exchanges these. With DeepSpeed, it then
refreshes the model's own copy. Megatron's next step does that anyway, which is as if the update had come a step later.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from atoll.learner.pytorch.parallel.declared import shard_of

JOIN_AFTER = "call deepspeed.initialize before atoll.join, and join with the engine and the optimizer that it returns"
MASTER_GROUPS = (
    ("single_partition_of_fp32_groups", "bit16_groups"),
    ("fp32_partitioned_groups_flat", "fp16_groups"),
    ("fp32_groups_flat_partition", "bf16_groups"),
)
"""Attributes with the master weights and the model's parameters: in ZeRO 1 and 2, in ZeRO 3, and in BF16_Optimizer."""


def is_partitioned(tensor: Tensor) -> bool:
    """Whether ZeRO 3 has spread the parameter itself over the ranks."""
    return "ds_id" in tensor.__dict__


def has_master(tensor: Tensor) -> bool:
    """Whether any kind of ZeRO optimizer keeps master weights of this parameter."""
    if (shard := shard_of(tensor)) is not None:
        return shard.master is not None
    return "_hp_mapping" in tensor.__dict__ or (tensor.requires_grad and "_z3_optimizer" in tensor.__dict__)


def is_managed(tensor: Tensor) -> bool:
    """Whether the parameter's values are in `MasterWeights`."""
    return has_master(tensor) or is_partitioned(tensor)


def is_deepspeed(optimizer: Any) -> bool:
    """Whether this is one of DeepSpeed's optimizers with master weights, possibly inside a wrapper."""
    if type(optimizer).__module__.startswith("deepspeed.runtime.") and hasattr(optimizer, "optimizer"):
        return True
    return hasattr(optimizer, "optimizer") and is_deepspeed(optimizer.optimizer)


def flat_masters(optimizer: Any) -> Iterator[tuple[Tensor, list[Tensor]]]:
    """Yield each flat tensor that the innermost optimizer steps, with the model's parameters that it stands for."""
    while is_deepspeed(optimizer):
        for masters, members in MASTER_GROUPS:
            yield from zip(getattr(optimizer, masters, ()), getattr(optimizer, members, ()), strict=False)
        optimizer = optimizer.optimizer


def is_scheduler(scheduler: Any) -> bool:
    """Whether this is one of DeepSpeed's learning rate schedulers, which do not inherit from torch's."""
    return any(kind.__module__ == "deepspeed.runtime.lr_schedules" for kind in type(scheduler).__mro__)


def scheduler_of(engine: Any) -> Any:
    """Return an engine's scheduler if it is one of DeepSpeed's own, and otherwise None."""
    scheduler = getattr(engine, "lr_scheduler", None)
    return scheduler if is_scheduler(scheduler) else None


def shape_of(tensor: Any) -> tuple[int, ...]:
    """Return the shape of the whole parameter."""
    return tuple(tensor.ds_shape if is_partitioned(tensor) else tensor.shape)


def range_of(parameter: Any) -> range:
    """Return the values of the flattened parameter that this rank holds. DeepSpeed has no accessor for this."""
    if (shard := shard_of(parameter)) is not None:
        return shard.master_range
    if is_partitioned(parameter):
        size = parameter.ds_tensor.numel()
        start = size * dist.get_rank(parameter.ds_process_group)
        return range(start, min(start + size, parameter.ds_numel))
    if parameter._hp_mapping is None:
        return range(0)
    address = parameter._hp_mapping.lp_fragment_address
    return range(address.start, address.start + address.numel)


class MasterWeights:
    """This rank's ranges of ZeRO's weights. With offloading they are copies, which live until `release`."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._trained = {id(parameter) for parameter in parameters if has_master(parameter)}
        self._fetched: dict[int, Tensor] = {}

    def __getitem__(self, parameter: Any) -> Tensor:
        """Return the values of `range_of(parameter)`, possibly followed by padding."""
        if (shard := shard_of(parameter)) is not None and shard.master is not None:
            return shard.master.detach().view(-1)
        if id(parameter) not in self._fetched:
            with self._expose_masters(parameter):
                self._fetched[id(parameter)] = _fetch(parameter).detach()
        return self._fetched[id(parameter)]

    def release(self, written: Iterable[Any] = ()) -> None:
        """Store the parameters that were written, and refresh the model. All ranks name the same ones, in order."""
        for parameter in written:
            if shard_of(parameter) is not None:
                continue  # Megatron's master weights were written in place.
            with torch.no_grad(), self._expose_masters(parameter):
                self._store(parameter)
        self._fetched.clear()

    @contextmanager
    def _expose_masters(self, parameter: Tensor) -> Iterator[None]:
        """Restore `requires_grad` as it was at `join` within this block, or DeepSpeed would hide the master weights."""
        before = parameter.requires_grad
        parameter.requires_grad = id(parameter) in self._trained
        try:
            yield
        finally:
            parameter.requires_grad = before

    def _store(self, parameter: Any) -> None:
        """Write changed master weights back to DeepSpeed, and into the model's own copy of the parameter."""
        accessors = import_module("deepspeed.utils")
        if not is_partitioned(parameter):
            parameter.copy_(accessors.safe_get_full_fp32_param(parameter))
            return
        if has_master(parameter):
            accessors.safe_set_local_fp32_param(parameter, self[parameter])
        parameter.ds_tensor.copy_(self[parameter])
        parameter.ds_secondary_tensor = None  # ZeRO++ would gather the old values from this cache.
        if parameter.numel() and has_master(parameter):  # Small parameters stay gathered between steps.
            parameter.copy_(accessors.safe_get_full_fp32_param(parameter))
        elif parameter.numel():
            parameter.partition()


def _fetch(parameter: Any) -> Tensor:
    values: Tensor
    if not is_partitioned(parameter):
        values = parameter._hp_mapping.get_hp_fragment()
    elif has_master(parameter):
        values = import_module("deepspeed.utils").safe_get_local_fp32_param(parameter)
    else:
        values = parameter.ds_tensor
    return values
