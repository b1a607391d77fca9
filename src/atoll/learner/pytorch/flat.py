"""Copies between a model's tensors, on any device, and a flat fragment on the CPU.

A flat fragment is a 1-D fp32 tensor. It holds the fragment's tensors in order, row-major and without gaps
(`Fragment.offsets`).
"""

import contextlib
import operator
from collections.abc import Iterable, Iterator, Mapping
from typing import cast

import torch
from torch import Tensor

from atoll.errors import ConfigError, LayoutError
from atoll.learner.exchange.model_fragments import odd_stride
from atoll.learner.pytorch.names import ModelTensors
from atoll.tensors.layout import Fragment, RowSlice, TensorSpec

PIECE_VALUES = 4 * 1024 * 1024
"""Most values that are processed at once, to avoid temporary memory of the size of a whole fragment."""
# With these getters, `map` loops over thousands of tensors in C. A Python loop would cost more than the copies.
_SHAPE = operator.attrgetter("shape")
_IS_CPU = operator.attrgetter("is_cpu")


def tensors_of(params: Mapping[str, Tensor], fragment: Fragment) -> list[Tensor]:
    """Return a fragment's tensors, or views of their rows. Raises LayoutError if the model has changed."""
    specs = fragment.tensors
    found = params.several(specs) if isinstance(params, ModelTensors) else [params.get(spec.name) for spec in specs]
    with contextlib.suppress(AttributeError):  # A missing tensor is None. The slow path below reports it.
        if not fragment.has_slices and all(map(operator.eq, map(_SHAPE, found), fragment.shapes, strict=True)):
            return cast(list[Tensor], found)
    return [_check_and_slice(parameter, spec) for parameter, spec in zip(found, specs, strict=True)]


def _check_and_slice(parameter: Tensor | None, spec: TensorSpec) -> Tensor:
    """Return the tensor, or the rows that `spec` selects. Raises LayoutError if it is missing or has another shape."""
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


def pieces(tensors: Iterable[Tensor], values_max: int) -> Iterator[Tensor]:
    """Yield views of at most `values_max` values that cover the tensors in row-major order. Copies nothing."""
    for tensor in tensors:
        if tensor.numel() <= values_max:
            yield tensor
        elif tensor.is_contiguous():
            yield from tensor.detach().view(-1).split(values_max)
        else:
            values_per_row = tensor.numel() // len(tensor)
            if values_per_row <= values_max:
                yield from tensor.detach().split(values_max // values_per_row)
            else:  # Even one row is too large, so each row is cut further.
                yield from pieces(tensor.detach().unbind(), values_max)


def gather(params: Mapping[str, Tensor], fragment: Fragment, piece_values: int = PIECE_VALUES) -> Tensor:
    """Return a copy of a fragment, fp32 [fragment.size] on the CPU. The cast is exact, except from float64."""
    tensors = tensors_of(params, fragment)
    flat = torch.empty(fragment.size, dtype=torch.float32, device="cpu")
    with torch.no_grad():
        if isinstance(params, ModelTensors) and _should_copy_together(fragment, tensors):
            scratch, views = params.scratch(fragment)
            torch._foreach_copy_(views, tensors)
            return flat.copy_(scratch)
        for piece, view in _pair_with_flat(tensors, flat, piece_values):
            view.copy_(piece.cpu())
    return flat


def scatter_(params: Mapping[str, Tensor], fragment: Fragment, flat: Tensor, piece_values: int = PIECE_VALUES) -> None:
    """Write a fragment, fp32 [fragment.size] on the CPU, into the model. Narrower dtypes round to nearest.

    All shapes are checked before the first write, so an error leaves the model unchanged.
    """
    _check_flat(flat, fragment)
    tensors = tensors_of(params, fragment)
    with torch.no_grad():
        if isinstance(params, ModelTensors) and _should_copy_together(fragment, tensors):
            scratch, views = params.scratch(fragment)
            scratch.copy_(flat)
            torch._foreach_copy_(tensors, views)
            return
        for piece, view in _pair_with_flat(tensors, flat, piece_values):
            piece.copy_(view.to(piece.dtype))


def _should_copy_together(fragment: Fragment, tensors: list[Tensor]) -> bool:
    """Return whether one `_foreach_copy_` should copy all tensors.

    CUDA's version is avoided, because it corrupted lists of mixed dtypes until pytorch/pytorch#173531.
    """
    return fragment.has_small_tensors and all(map(_IS_CPU, tensors))


def _pair_with_flat(tensors: list[Tensor], flat: Tensor, piece_values: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each piece of the tensors, together with the matching view of `flat`."""
    start = 0
    for piece in pieces(tensors, piece_values):
        yield piece, flat[start : start + piece.numel()].view(piece.shape)
        start += piece.numel()


def sample(tensor: Tensor, count: int) -> Tensor:
    """Return at most `count` evenly spaced values as fp32."""
    tensor = tensor.detach()
    stride = odd_stride(tensor.numel(), count)
    if tensor.is_contiguous():
        return tensor.view(-1)[::stride][:count].float()
    positions = torch.arange(0, tensor.numel(), stride, dtype=torch.int64, device=tensor.device)
    return tensor.take(positions[:count]).float()  # `reshape` would copy the whole tensor
