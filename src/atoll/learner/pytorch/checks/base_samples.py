"""Samples this rank's part of the frozen parameters at `join`, so that the syncer can compare them between sites."""

import importlib
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from math import prod

import numpy as np
import torch
from torch import Tensor, nn

from atoll.learner.exchange.model_fragments import odd_stride
from atoll.learner.options import shares_buffer
from atoll.learner.pytorch.names import identity_of, modules_of, refs_of
from atoll.learner.pytorch.parallel.held_blocks import HeldBlocks
from atoll.learner.pytorch.parallel.local_tensors import local_of
from atoll.learner.pytorch.parallel.parallelism import GlobalNames
from atoll.learner.ranks.base_parts import BasePart, Storage
from atoll.learner.ranks.regions import Region
from atoll.protocol.base_model import sampled_names

VALUES = 64
"""Values that are sampled from each tensor."""


def sample_base(
    model: nn.Module, names: GlobalNames, trained: Iterable[Tensor], local_frozen: Sequence[str]
) -> tuple[BasePart, ...]:
    """Return the parts of all parameters that are not trained, except for those that may differ between sites."""
    held = HeldBlocks(model, names)  # Its list of blocks must not mix with that of the exchanged tensors.
    excluded = set(map(identity_of, [*trained, *_unused_by_peft(model)]))
    frozen: dict[str, tuple[str, nn.Module]] = {}
    for local, ref in refs_of(model):
        if ref.buffer or ref.tensor is None or identity_of(ref.tensor) in excluded:
            continue
        name = names.name(local)
        is_store_of_samples = not shares_buffer("average", name)
        if not is_store_of_samples and not any(fnmatchcase(name, pattern) for pattern in local_frozen):
            frozen[name] = local, ref.module
    with torch.no_grad():
        parts = tuple(part for name in sampled_names(frozen) for part in _parts_of(held, name, *frozen[name]))
    held.release()
    return parts


def _unused_by_peft(model: nn.Module) -> Iterator[Tensor]:
    """Yield the parameters of adapters that are switched off, and of the layers that PEFT has replaced."""
    for _, module in modules_of(model):
        if "_active_adapter" not in vars(module):
            continue
        if "modules_to_save" in module._modules:
            yield from module.get_submodule("original_module").parameters()
        for container in getattr(module, "adapter_layer_names", ()):
            adapters = module._modules.get(container)
            for name, parameter in () if adapters is None else adapters.named_parameters():
                if name.partition(".")[0] not in module.active_adapters:
                    yield parameter


def _parts_of(held: HeldBlocks, name: str, local: str, module: nn.Module) -> list[BasePart]:
    parameter = held.tensor(local)
    try:
        whole = _dequantized(module, parameter)
        if whole is not None:
            return [_part(name, Storage.QUANTIZED, whole.shape, Region.whole(whole.shape), whole)]
        if type(local_of(parameter.data)) is not Tensor or local_of(parameter).is_meta:
            return [BasePart(name, Storage.UNREADABLE)]
        shape = held.whole_shape(local)
        label = _with_format(name, parameter)
        return [_part(label, Storage.PLAIN, shape, block.region, held[block.key]) for block in held.blocks(local, name)]
    except Exception:  # A library may fail on its own format in any way. The other tensors then stand for this one.
        return [BasePart(name, Storage.UNREADABLE)]


def _with_format(name: str, parameter: Tensor) -> str:
    """Add the dtype of a tensor that may hold packed weights. These can be compared only with their own kind."""
    is_wide_float = parameter.is_floating_point() and parameter.element_size() > 1
    return name if is_wide_float else f"{name} in {str(parameter.dtype).removeprefix('torch.')}"


def _part(name: str, storage: Storage, shape: Sequence[int], region: Region, values: Tensor) -> BasePart:
    """Sample `values`, which are one region of a tensor, at those positions of the whole tensor that lie in it."""
    size = prod(shape)
    positions = np.arange(0, size, odd_stride(size, VALUES))[:VALUES]
    indices = np.stack(np.unravel_index(positions, shape or (1,)), axis=1) - (region.starts or 0)
    is_held = ((indices >= 0) & (indices < (region.shape or 1))).all(axis=1)
    selection = tuple(torch.from_numpy(indices[is_held].T.copy()).to(values.device))
    sample = torch.atleast_1d(values)[selection].float().cpu().nan_to_num(0, 0, 0).double().numpy()
    signs = (-1) ** np.arange(len(positions))[is_held]
    return BasePart(name, storage, region.starts, float(signs @ sample), float(sample @ sample))


def _dequantized(module: nn.Module, parameter: Tensor) -> Tensor | None:
    """Return a parameter's values if a known library has quantized it."""
    if getattr(parameter, "quant_state", None) is not None:  # bitsandbytes, 4 bits
        functional = importlib.import_module("bitsandbytes.functional")
        values: Tensor = functional.dequantize_4bit(parameter.data, parameter.quant_state)
        return values
    if type(parameter.data).__module__.startswith("torchao."):
        return parameter.dequantize()
    # With 8 bits, bitsandbytes keeps the scales in the parameter, and moves them to the module at its first call.
    for owner in (parameter, getattr(module, "state", None)):
        scale = getattr(owner, "SCB", None)
        if scale is not None and parameter.dtype == torch.int8:
            return parameter.data * scale[:, None] / 127
    return None
