"""Copies between a model's tensors and a flat fragment.

A flat fragment is a 1-D fp32 tensor. It holds the fragment's tensors in order, row-major and without gaps
(`Fragment.offsets`).
"""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Callable, Iterator, Mapping
from typing import cast

import torch
from torch import Tensor
from torch._utils import _unflatten_dense_tensors  # many times faster than in Python

from atoll.errors import ConfigError, LayoutError
from atoll.learner.pytorch.names import ModelTensors
from atoll.tensors.layout import Fragment, RowSlice, TensorSpec

RUN_VALUES = 4 * 1024 * 1024
"""Most values that are processed at once, to avoid temporary memory of the size of a whole fragment."""


_SHAPE, _DEVICE = operator.attrgetter("shape"), operator.attrgetter("device")
"""Loops over thousands of tensors run in C with these: in Python they cost more than the copies."""


def _parameter(params: Mapping[str, Tensor], spec: TensorSpec) -> Tensor:
    return _checked(params.get(spec.name), spec)


def _parameters(params: Mapping[str, Tensor], fragment: Fragment) -> list[Tensor]:
    specs = fragment.tensors
    found = params.several(specs) if isinstance(params, ModelTensors) else [params.get(spec.name) for spec in specs]
    with contextlib.suppress(AttributeError):  # a tensor is missing
        if not fragment.has_slices and all(map(operator.eq, map(_SHAPE, found), fragment.shapes)):
            return cast(list[Tensor], found)
    return [_checked(parameter, spec) for parameter, spec in zip(found, specs, strict=True)]


def _checked(parameter: Tensor | None, spec: TensorSpec) -> Tensor:
    if parameter is None:
        raise LayoutError(
            f"tensor {spec.name!r} is missing in the model; join with the run's model, and do not remove or replace "
            "its tensors afterwards (weight norm, pruning)"
        )
    if tuple(parameter.shape) != spec.whole.shape:
        raise LayoutError(
            f"tensor {spec.name!r} is {list(parameter.shape)} in the model, {list(spec.whole.shape)} in the run; "
            "join with the run's model"
        )
    return parameter.detach()[spec.rows] if isinstance(spec, RowSlice) else parameter


def _check_flat(flat: Tensor, fragment: Fragment) -> None:
    if flat.dtype != torch.float32 or tuple(flat.shape) != (fragment.size,):
        raise ConfigError(
            f"flat tensor {flat.dtype}{list(flat.shape)} must be torch.float32[{fragment.size}] "
            f"for fragment {fragment.index}"
        )


def _common_device(tensors: list[Tensor]) -> torch.device | None:
    """Return the device of all tensors, or None if there are several."""
    devices = set(map(_DEVICE, tensors))
    return devices.pop() if len(devices) == 1 else None


def gather(params: Mapping[str, Tensor], fragment: Fragment, out: Tensor | None = None) -> Tensor:
    """Copy a fragment from the parameters to fp32 [fragment.size].

    out: any tensor of that size. Default: a new one on the parameters' device, or on the CPU if they are on several.
    Parameters may have any float dtype. The cast to fp32 is exact, except from float64.
    """
    values = _parameters(params, fragment)
    device = _common_device(values)
    flat = torch.empty(fragment.size, dtype=torch.float32, device=device or "cpu") if out is None else out
    _check_flat(flat, fragment)
    with torch.no_grad():
        if fragment.has_small_tensors and device is not None and isinstance(params, ModelTensors):
            copy, parts = params.staging(fragment, device)
            torch._foreach_copy_(parts, values)
            flat.copy_(copy)
        else:
            torch._foreach_copy_(_unflatten_dense_tensors(flat, values), values)
    return flat


def scatter_(params: Mapping[str, Tensor], fragment: Fragment, flat: Tensor) -> None:
    """Write a fragment, fp32 [fragment.size] on any device, to the parameters. Narrower dtypes round to nearest.

    All shapes are checked before the first write, so an error leaves the model unchanged.
    """
    _check_flat(flat, fragment)
    targets = _parameters(params, fragment)
    device = _common_device(targets)
    with torch.no_grad():
        if fragment.has_small_tensors and device is not None and isinstance(params, ModelTensors):
            copy, values = params.staging(fragment, device)
            copy.copy_(flat)
        else:
            values = _unflatten_dense_tensors(flat.to(device or "cpu"), targets)
        torch._foreach_copy_(targets, values)


# ---------------------------------------------------------------- parts of a fragment


def runs(fragment: Fragment, start: int, stop: int) -> Iterator[tuple[TensorSpec, slice, slice]]:
    """Yield the pieces of flat values `start` to `stop`: (tensor, slice within it, slice relative to `start`)."""
    for spec, first, last in fragment.offsets():
        for begin in range(max(first, start), min(last, stop), RUN_VALUES):
            end = min(begin + RUN_VALUES, last, stop)
            yield spec, slice(begin - first, end - first), slice(begin - start, end - start)


def gather_some(params: Mapping[str, Tensor], fragment: Fragment, start: int, out: Tensor) -> None:
    """Fill `out` (fp32, any device) with values of the flat fragment from `start` on."""
    with torch.no_grad():
        for spec, inside, at in runs(fragment, start, start + len(out)):
            out[at].copy_(_parameter(params, spec).reshape(-1)[inside])


def change_some(
    params: Mapping[str, Tensor], fragment: Fragment, start: int, stop: int, change: Callable[[Tensor, slice], Tensor]
) -> None:
    """Apply theta' = change(theta, at) to values `start` to `stop` in place, piece by piece.

    theta: fp32 [n] on the parameter's device. at: position of these values relative to `start`.
    """
    with torch.no_grad():
        for spec, inside, at in runs(fragment, start, stop):
            parameter = _parameter(params, spec)
            flat = parameter.reshape(-1)
            flat[inside].copy_(change(flat[inside].to(torch.float32), at))
            if flat.data_ptr() != parameter.data_ptr():  # reshape had to copy
                parameter.copy_(flat.view(parameter.shape))
