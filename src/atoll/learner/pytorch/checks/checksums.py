"""Checksums by which the syncer recognizes learners whose frozen weights differ."""

from __future__ import annotations

import importlib
import math
import zlib
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from atoll.learner.pytorch.flat import sample

BATCHES = 8
"""Number of batches during which hooks record the modules that the model calls."""
TENSORS = 1024
VALUES = 64
"""Number of tensors that are sampled, and of values in each."""
FROZEN_SUMS = 16
QUANTIZED_TOLERANCE = 0.6
"""Five times the typical change of a signature by quantization to 4 bits."""
UNREADABLE_TOLERANCE = math.sqrt(VALUES)
"""The largest possible signature."""


class _Use:
    """Records whether a module has been called. Its hook only assigns, so a compiled model stays one graph."""

    def __init__(self, module: nn.Module) -> None:
        self.seen = self.compiled = False
        self.hook = module.register_forward_pre_hook(self._see)

    def _see(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        self.seen = True
        self.compiled = torch.compiler.is_compiling()


class FrozenChecksums:
    """Signatures of the frozen parameters that a model uses, nearly equal for equal weights, in any precision.

    Unused are adapters that are switched off, and a head that PEFT has replaced: they may differ.
    """

    def __init__(self, model: nn.Module) -> None:
        self._signatures = _frozen_signatures(model)
        self._uses = {model: _Use(model)} if self._signatures else {}
        self._steps = 0
        self.checksums: tuple[float, ...] = ()
        """A checksum that says which parameters are used, then pairs of a sum of signatures and its tolerance. Empty
        while unknown, or if the model is compiled or has no frozen tensors."""

    def stepped(self) -> None:
        """Watch which modules are called, from the second step on: then it is known whether the model is compiled."""
        if not self._signatures:
            return
        self._steps += 1
        compiled = any(use.compiled for use in self._uses.values())
        if compiled or any(_is_compiled(each.module) for each in self._signatures):
            self._signatures = []  # the hooks stay, or the model would be compiled again
        elif self._steps == 1:
            modules = {each.module for each in self._signatures} - self._uses.keys()
            self._uses |= {module: _Use(module) for module in modules}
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
        self._signatures = []
        self._uses = {}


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
