"""Validates what a script passes to `atoll.join`."""

import logging
import os
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from atoll.common.host.cores import job_cores
from atoll.errors import ConfigError, WasteError
from atoll.learner.join import check_framework, has_lora
from atoll.learner.notes import note_local_state
from atoll.learner.pytorch.names import has_address, identity_of, is_trained, local_names
from atoll.learner.pytorch.optim.optimizers import tensors_in, unwrapped
from atoll.learner.pytorch.parallel import zero
from atoll.learner.pytorch.parallel.declared import shard_of
from atoll.learner.pytorch.parallel.local_tensors import local_of
from atoll.learner.pytorch.parallel.parallelism import place_in
from atoll.tensors.layout import DTYPES, TensorSpec

_log = logging.getLogger("atoll")
FSDP1 = "FullyShardedDataParallel"


# ---------------------------------------------------------------- model and optimizers


def check_model(model: Any) -> None:
    """Raise ConfigError unless the model is a module whose trainable parameters can be read and written."""
    _check_is_module(model)
    if torch.is_inference_mode_enabled():
        raise ConfigError("join was called inside torch.inference_mode(), where nothing trains; call it outside")
    _check_wrappers(model)
    parameters = dict(model.named_parameters())
    for name, parameter in parameters.items():
        _check_is_materialized(name, parameter)
        if parameter.requires_grad:
            _check_values(name, parameter)
    _check_memory({name: parameter for name, parameter in parameters.items() if parameter.requires_grad})


def _check_is_module(model: Any) -> None:
    check_framework(model)
    if not isinstance(model, nn.Module):
        if "jax" in sys.modules and any(map(_is_jax_array, sys.modules["jax"].tree.leaves(model))):
            raise ConfigError("this is a JAX model; use atoll.jax.join(params) (docs/guide/jax.md)")
        given = model.__name__ if isinstance(model, type) else type(model).__name__
        hint = "; call it to build one" if isinstance(model, type) else "; join takes (model, optimizer)"
        raise ConfigError(f"model={given} is not a torch.nn.Module{hint}")
    if isinstance(model, torch.jit.ScriptModule):
        raise ConfigError("model is a TorchScript module; join with the module it was made of, which has its tensors")


def _check_is_materialized(name: str, parameter: Tensor) -> None:
    if isinstance(parameter, nn.parameter.UninitializedParameter):
        raise ConfigError(f"parameter {name!r} is lazy and has no shape yet; run one forward pass before join")
    if parameter.is_inference():
        raise ConfigError(
            f"parameter {name!r} was made inside torch.inference_mode() and can never be trained; build the model "
            "outside of it"
        )
    if parameter.is_meta and parameter.requires_grad:  # Frozen layers may be on that device while they are offloaded.
        raise ConfigError(
            f"trainable parameter {name!r} is on the meta device; load or initialize it before join, and "
            "do not let device_map offload it"
        )
    if parameter.is_xla:
        raise ConfigError(
            f"parameter {name!r} is on an XLA device, which Atoll supports only with JAX (docs/guide/jax.md)"
        )


def _check_wrappers(model: nn.Module) -> None:
    """Raise ConfigError for a kind of parallelism that hides which values a rank holds."""
    classes = {type(module) for module in model.modules()}
    for kind in {base for module_class in classes for base in module_class.__mro__}:
        if kind.__name__ == FSDP1:
            raise ConfigError(
                f"{FSDP1} flattens parameters; use FSDP2: fully_shard, `fsdp_version: 2` in Accelerate, or "
                "ModelParallelStrategy in Lightning"
            )
        if kind.__module__.startswith("megatron.") and not any(map(shard_of, model.parameters())):
            raise ConfigError(
                "Megatron's tensors do not show how they are split; remove atoll.join, and start Megatron's own "
                "`pretrain` with `atoll run`"
            )


def _is_jax_array(leaf: Any) -> bool:
    return isinstance(leaf, sys.modules["jax"].Array)


def _check_values(name: str, parameter: Tensor) -> None:
    dtype = str(parameter.dtype).removeprefix("torch.")
    if dtype not in DTYPES or parameter.is_sparse:
        what = "sparse" if parameter.is_sparse else dtype
        raise ConfigError(f"parameter {name!r} is {what}; what is trained must be dense and one of {', '.join(DTYPES)}")
    if zero.is_partitioned(parameter) and not zero.has_master(parameter):
        raise ConfigError(f"DeepSpeed has partitioned {name!r}, but no optimizer trains it; {zero.JOIN_AFTER}")
    if 0 in zero.shape_of(parameter):
        raise ConfigError(f"parameter {name!r} has no values (shape {list(parameter.shape)}); freeze or remove it")


@dataclass(frozen=True, slots=True)
class _Extent:
    """The addresses that a parameter spans, from `start` to `stop`, possibly with gaps between its values."""

    name: str
    parameter: Tensor
    start: int
    stop: int

    @property
    def is_dense(self) -> bool:
        return bool(self.stop - self.start == self.parameter.nbytes)


def _extent_of(name: str, parameter: Tensor) -> _Extent:
    spanned_values = parameter.numel()
    if not parameter.is_contiguous():
        last_offset = sum((size - 1) * step for size, step in zip(parameter.shape, parameter.stride(), strict=True))
        spanned_values = last_offset + 1
    if spanned_values < parameter.numel():
        raise ConfigError(f"parameter {name!r} has values that share memory, as after `expand`; clone() it")
    start = parameter.data_ptr()
    return _Extent(name, parameter, start, start + spanned_values * parameter.element_size())


def _check_memory(trainable: dict[str, Tensor]) -> None:
    """Raise ConfigError if parameters overlap in memory, unless they are tied: the same values in the same shape.

    This sweeps over the addresses, and compares each parameter only with the earlier ones that reach into it.
    """
    extents = [_extent_of(name, parameter) for name, parameter in trainable.items() if has_address(parameter)]
    earlier: dict[torch.device, list[_Extent]] = {}
    for extent in sorted(extents, key=lambda extent: (extent.start, extent.name)):
        device = extent.parameter.device
        reaching = [other for other in earlier.get(device, []) if other.stop > extent.start]
        for other in reaching:
            if identity_of(other.parameter) != identity_of(extent.parameter) and _share_a_byte(other, extent):
                raise ConfigError(
                    f"parameters {other.name!r} and {extent.name!r} share memory, but are not equal in shape and "
                    "strides; tie them as one Parameter, or clone() one"
                )
        earlier[device] = [*reaching, extent]


def _share_a_byte(first: _Extent, second: _Extent) -> bool:
    """Return whether two parameters with overlapping address ranges share memory, or are only interleaved."""
    if first.is_dense and second.is_dense:
        return True
    start = min(first.start, second.start)
    is_taken = torch.zeros(max(first.stop, second.stop) - start, dtype=torch.bool, device="cpu")
    _flags_of(first, is_taken, start).fill_(True)
    return bool(_flags_of(second, is_taken, start).any())


def _flags_of(extent: _Extent, flags: Tensor, start: int) -> Tensor:
    """Return a view of a parameter's bytes in `flags`, which has one entry per address from `start` on."""
    size = extent.parameter.element_size()
    strides = [step * size for step in extent.parameter.stride()]
    return flags.as_strided([*extent.parameter.shape, size], [*strides, 1], extent.start - start)


def optimizers_of(optimizer: Any) -> list[Any]:
    """Return one optimizer, or several, as a list. Raises ConfigError for anything without `param_groups`."""
    check_framework(optimizer)
    if _has_groups(optimizer):
        return [optimizer]
    if isinstance(optimizer, Iterable) and not isinstance(optimizer, str | bytes | dict | nn.Module):
        several = list(optimizer)
        if several and all(map(_has_groups, several)):
            return several
    given = optimizer.__name__ if isinstance(optimizer, type) else type(optimizer).__name__
    raise ConfigError(
        f"optimizer={given} has no param_groups; give a torch optimizer, one that wraps it, or a list of them"
    )


def _has_groups(optimizer: Any) -> bool:
    if isinstance(optimizer, type | nn.Module):
        return False
    groups = getattr(optimizer, "param_groups", None)
    return isinstance(groups, list | tuple) and all(isinstance(group, dict) and "params" in group for group in groups)


def check_optimizers(model: nn.Module, optimizers: list[Any]) -> None:
    """Raise ConfigError if the optimizers hold none of the model's parameters, or any other tensor."""
    if any(map(zero.is_deepspeed, optimizers)) or any(map(zero.has_master, model.parameters())):
        _check_masters(model)
        return
    optimized = tensors_in(optimizers)
    optimized_ids = {id(parameter) for parameter in optimized}
    model_parameters = set(map(id, model.parameters()))
    is_trainable = any(parameter.requires_grad for parameter in model.parameters())
    if (optimized_ids or is_trainable) and optimized_ids.isdisjoint(model_parameters):
        raise ConfigError(
            "the optimizer holds none of the model's parameters; create it from model.parameters() once the model is "
            "final, and without master weights"
        )
    for parameter in optimized:  # These may include frozen parameters, which torch skips.
        if id(parameter) not in model_parameters:
            shape = list(parameter.shape)
            raise ConfigError(
                f"the optimizer holds a tensor {shape} that is not a parameter of the model; to train several "
                "networks, pass them in one nn.ModuleDict"
            )


def _check_masters(model: nn.Module) -> None:
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not zero.has_master(parameter):
            raise ConfigError(
                f"DeepSpeed gives no access to master weights of {name!r}; use ZeRO stage 1, 2 or 3, and give the "
                "optimizer every trainable parameter"
            )


def check_own_weights(optimizers: list[Any]) -> None:
    """Raise WasteError for a Schedule-Free optimizer, whose steps pull the model back to weights of its own."""
    for optimizer in map(unwrapped, optimizers):
        if "ScheduleFree" in type(optimizer).__name__:
            raise WasteError(
                f"{type(optimizer).__name__} keeps a second copy of the weights, which the other learners' work does "
                "not reach; use AdamW with a schedule"
            )


def check_stored_precision(model: nn.Module) -> None:
    """Raise WasteError for a trained tensor subclass that stores less than its dtype says, such as FP8 or int8.

    It would round the run's updates away, and its optimizer usually rewrites it from master weights.
    """
    for name, parameter in model.named_parameters():
        if not is_trained(parameter) or zero.is_managed(parameter):
            continue
        local = local_of(parameter).detach()
        if type(local) is not Tensor and not _keeps_values(local):
            raise WasteError(
                f"parameter {name!r} is a {type(local).__name__} that stores less than {local.dtype}, so it cannot "
                "hold merged updates; freeze it, or keep it in a plain dtype and quantize only for computing"
            )


def _keeps_values(tensor: Tensor) -> bool:
    """Write values that need the tensor's whole precision, and return whether they come back. Restores the tensor."""

    def read() -> Tensor:
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device).copy_(tensor)

    original = read()
    generator = torch.Generator(tensor.device).manual_seed(0)  # The script's random numbers must stay the same.
    probe = torch.empty_like(original).normal_(generator=generator)
    try:
        tensor.copy_(probe)
        return bool(torch.equal(read(), probe))
    finally:
        tensor.copy_(original)


def has_peft_adapter(model: nn.Module) -> bool:
    """Return whether the `peft` library has adapted any part of the model."""
    return any("peft_config" in vars(module) for module in model.modules())


def warn_of_local_state(model: nn.Module, tensors: tuple[TensorSpec, ...]) -> None:
    """Warn about tensors of the model that are not part of the run. For an adapter, users expect that."""
    if has_lora(tensors) or has_peft_adapter(model):
        return
    local = local_names(model, tensors)
    what = f"frozen or local tensors ({len(local)})"
    note_local_state(local, what, "load it on top of the model that you started from")


def name_of_rank(*, one_learner_per_rank: bool) -> str | None:
    """Return ATOLL_NAME with the rank if each rank is a learner. Raises ConfigError if ranks would share a name."""
    name = os.environ.get("ATOLL_NAME")
    if not name or _started_ranks() == 1:
        return None
    if one_learner_per_rank:
        return f"{name}.{os.environ.get('RANK', '0')}"
    if place_in("process_group", None).ranks == 1:
        raise ConfigError(
            f"torchrun started {_started_ranks()} processes of this script, but torch.distributed is not initialized; "
            "call torch.distributed.init_process_group() before atoll.join, and they are one learner"
        )
    return None


def _started_ranks() -> int:
    """Return the number of processes that a launcher such as torchrun has started."""
    found = os.environ.get("WORLD_SIZE", "")
    return int(found) if found.isdecimal() else 1


def limit_threads() -> None:
    """Limit PyTorch's threads to the container's cores. By default, PyTorch counts all cores of the machine."""
    cores = job_cores()
    if torch.get_num_threads() > cores:
        _log.warning("using %d threads instead of %d, one per core of this job", cores, torch.get_num_threads())
        torch.set_num_threads(cores)


def warn_of_environment() -> None:
    """Warn about ranks without a process group, which may be meant as one learner."""
    if _started_ranks() > 1 and place_in("process_group", None).ranks == 1:
        message = (
            "WORLD_SIZE=%d is set, but torch.distributed is not initialized: each process becomes a learner of its "
            "own. To make them one learner, call torch.distributed.init_process_group() before atoll.join"
        )
        _log.warning(message, _started_ranks())
