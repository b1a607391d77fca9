"""Checksums by which the syncer recognizes learners that read the same data, or that started from other weights."""

from __future__ import annotations

import importlib
import math
import zlib
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy

BATCHES = 8
"""Batches of a session that get a checksum: enough to tell an order, and only a moment of training."""
TENSORS, VALUES, SUMMED = 1024, 64, 2**20
"""At most so many tensors, and values of each, are sampled; a batch's sum has more values."""
FROZEN_SUMS = 16
QUANTIZED_TOLERANCE = 0.6
"""Five times the typical change of a signature by quantization to 4 bits."""
UNREADABLE_TOLERANCE = math.sqrt(VALUES)
"""The largest possible signature."""
PARTS = 64
"""At most so many parts of a model are watched if it is not called as a whole."""


def _checksum(tensor: Tensor) -> Tensor:
    """Return some values and the sum of many, as integers: their sum is exact on any device."""
    bits = sample(tensor.abs() if tensor.is_complex() else tensor, SUMMED).view(torch.int32)
    return torch.cat([bits[:: len(bits) // VALUES | 1], bits.sum().reshape(1)])


class _Inputs:
    """The newest inputs of a module. Its hook only assigns, so a compiled model stays one graph."""

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.latest: tuple[Any, ...] = ()
        self.compiled, self.is_copy = False, False
        self.hook = module.register_forward_pre_hook(self._see, with_kwargs=True)

    def __getstate__(self) -> dict[str, Any]:
        """Make copies of the model, such as a moving average, or a saved one, record nothing."""
        return {"is_copy": True}

    def _see(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not self.is_copy and module.training and torch.is_grad_enabled():
            self.latest = args, kwargs
            self.compiled = torch.compiler.is_compiling()

    def pop(self) -> tuple[Any, ...]:
        """Pop the recorded inputs."""
        latest, self.latest = self.latest, ()
        return latest


class BatchChecksums:
    """Checksums of the first batches that a model trains on."""

    def __init__(self, model: nn.Module) -> None:
        self._samples: list[list[AsyncHostCopy]] = []
        self._inputs = [_Inputs(model)]

    def stepped(self) -> None:
        """Checksum the model's inputs since the last step."""
        latest = [inputs.pop() for inputs in self._inputs]
        if not latest or len(self._samples) == BATCHES:
            return
        tensors = [tensor for tensor in _tensors(latest) if _is_data(tensor)]
        if tensors:
            self._samples.append([AsyncHostCopy(_checksum(tensor)) for tensor in tensors[:TENSORS]])
        elif not self._samples:
            self._watch_children()
        if len(self._samples) == BATCHES and not self.compiled:  # without its hook, a model would be compiled again
            self.close()

    def _watch_children(self) -> None:
        """Watch the parts of a model that is not called itself, as in Lightning."""
        modules = [inputs.module for inputs in self._inputs]
        if all(module.training for module in modules):
            self.close()
            parts = dict.fromkeys(part for module in modules for part in module.children())
            trained = (part for part in parts if any(p.requires_grad for p in part.parameters()))
            # A ScriptModule takes no hooks.
            watchable = (part for part in trained if not isinstance(part, torch.jit.ScriptModule))
            self._inputs = [_Inputs(part) for part in islice(watchable, PARTS)]

    @property
    def compiled(self) -> bool:
        """Whether the model has been seen to run compiled."""
        return any(inputs.compiled for inputs in self._inputs)

    def close(self) -> None:
        """Remove the hooks."""
        for inputs in self._inputs:
            inputs.hook.remove()
        self._inputs = []

    @property
    def checksums(self) -> tuple[int, ...]:
        """One checksum per batch once all are known, else nothing."""
        if len(self._samples) < BATCHES or not all(copy.ready for batch in self._samples for copy in batch):
            return ()
        return tuple(zlib.crc32(b"".join(copy.get().numpy().tobytes() for copy in batch)) for batch in self._samples)


def _tensors(inputs: Any) -> Iterator[Tensor]:
    """Find the tensors in the arguments of a forward pass."""
    if isinstance(inputs, Tensor):
        yield inputs
    elif isinstance(inputs, Mapping):
        yield from _tensors(tuple(inputs.values()))
    elif isinstance(inputs, tuple | list):
        for each in inputs[:TENSORS]:
            yield from _tensors(each)


def _is_data(tensor: Tensor) -> bool:
    """Whether it has values to sample, and is neither a parameter nor computed from one."""
    has_values = tensor.layout is torch.strided and tensor.device.type != "meta" and tensor.numel() > 0
    is_special = tensor.is_nested or tensor.is_quantized or hasattr(tensor, "__tensor_flatten__")
    return has_values and not is_special and tensor.grad_fn is None and not isinstance(tensor, nn.Parameter)


class _Use:
    """Whether a module has been called."""

    def __init__(self, module: nn.Module) -> None:
        self.seen = False
        self.hook = module.register_forward_pre_hook(self._see)

    def _see(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        self.seen = True


class FrozenChecksums:
    """Signatures of the frozen parameters that a model uses, nearly equal for equal weights, in any precision.

    Unused are adapters that are switched off, and a head that PEFT has replaced: they may differ.
    """

    def __init__(self, model: nn.Module) -> None:
        self._signatures = _frozen_signatures(model)
        self._uses: dict[nn.Module, _Use] = {}
        self._steps = 0
        self.checksums: tuple[float, ...] = ()
        """A checksum that says which parameters are used, then pairs of a sum of signatures and its tolerance. Empty
        while unknown, or if the model is compiled or has no frozen tensors."""

    def stepped(self, *, compiled: bool) -> None:
        """Watch which modules are called, from the second step on: then it is known whether the model is compiled."""
        if not self._signatures:
            return
        self._steps += 1
        if compiled or any(_is_compiled(each.module) for each in self._signatures):
            self.close()
        elif self._steps == 1:
            self._uses = {module: _Use(module) for module in dict.fromkeys(each.module for each in self._signatures)}
        elif self._steps > BATCHES:
            self.checksums = self._sum_up()
            self.close()

    def _sum_up(self) -> tuple[float, ...]:
        used = [index for index, each in enumerate(self._signatures) if self._uses[each.module].seen]
        figures = [float(zlib.crc32(repr(used).encode()))]
        for bucket in range(FROZEN_SUMS):
            members = [self._signatures[index] for index in used if index % FROZEN_SUMS == bucket]
            figures += sum(each.value for each in members), math.hypot(*(each.tolerance for each in members))
        return tuple(figures) if used else ()

    def close(self) -> None:
        """Remove the hooks."""
        for use in self._uses.values():
            use.hook.remove()
        self._signatures, self._uses = [], {}


def _is_compiled(module: nn.Module) -> bool:
    is_script = isinstance(module, torch.jit.ScriptModule)  # a ScriptModule takes no hooks
    return is_script or getattr(module, "_compiled_call_impl", None) is not None


class _Signature(NamedTuple):
    """A number that depends on the values of a frozen parameter; about 1 apart for unrelated values."""

    module: nn.Module
    value: float = 0.0
    tolerance: float = 0.0
    """How far quantization may have moved it."""


def _frozen_signatures(model: nn.Module) -> list[_Signature]:
    """Return a signature for each of up to TENSORS frozen parameters."""
    frozen = [p for _, p in sorted(model.named_parameters(), key=lambda one: one[0]) if not p.requires_grad]
    if not frozen:
        return []
    owners = {id(p): module for module in model.modules() for p in module.parameters(recurse=False)}
    signatures = [_signature(owners[id(p)], p) for p in frozen[:: max(1, len(frozen) // TENSORS)]]
    return signatures if any(each.tolerance < UNREADABLE_TOLERANCE for each in signatures) else []


def _signature(module: nn.Module, parameter: Tensor) -> _Signature:
    try:
        whole = _dequantized(module, parameter)
    except Exception:  # a comparison must not end a run, whatever another library does
        whole = None
    if whole is None:
        return _Signature(module, tolerance=UNREADABLE_TOLERANCE)
    values = sample(whole, VALUES).cpu()
    norm = float(values.norm())
    value = float(values[::2].sum() - values[1::2].sum()) / norm if 0 < norm < math.inf else 0.0
    return _Signature(module, value, 0.0 if whole is parameter else QUANTIZED_TOLERANCE)


def _dequantized(module: nn.Module, parameter: Tensor) -> Tensor | None:
    """Return a parameter itself if it is plain, its values if a known library has quantized it, or else None."""
    if parameter.is_meta or not parameter.numel():  # ZeRO 3 leaves empty tensors in the model
        return None
    if getattr(parameter, "quant_state", None) is not None:  # bitsandbytes, 4 bits
        functional = importlib.import_module("bitsandbytes.functional")
        values: Tensor = functional.dequantize_4bit(parameter.data, parameter.quant_state)
        return values
    if type(parameter.data).__module__.startswith("torchao."):
        return parameter.dequantize()
    if type(parameter.data) is Tensor and parameter.is_floating_point() and parameter.element_size() > 1:
        return parameter
    for owner in (parameter, getattr(module, "state", None)):  # bitsandbytes, 8 bits, before and after the first call
        if (scale := getattr(owner, "SCB", None)) is not None and parameter.dtype == torch.int8:
            return parameter.data * scale[:, None]  # a signature ignores the missing factor of 127
    return None
