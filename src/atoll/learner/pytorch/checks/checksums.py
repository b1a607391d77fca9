"""Checksums by which the syncer recognizes learners whose frozen weights differ."""

import importlib
import math
import zlib
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.names import is_trained

STEPS = 8
"""Number of optimizer steps during which hooks record the modules that the model calls."""
TENSORS = 1024
"""Approximate limit on the number of sampled tensors."""
VALUES = 64
"""Values that are sampled from each tensor."""
FROZEN_SUMS = 16
"""The signatures are summed into this many buckets, to keep the reports small."""
QUANTIZED_TOLERANCE = 0.6
"""Five times the typical change of a signature by quantization to 4 bits."""
UNREADABLE_TOLERANCE = math.sqrt(VALUES)
"""Tolerance for a parameter whose values cannot be read. It equals the largest possible signature."""


class _CallWatch:
    """Records whether a module has been called. The hook only sets attributes, so it causes no graph break."""

    def __init__(self, module: nn.Module) -> None:
        self.was_called = False
        self.compiled = False
        self.hook = module.register_forward_pre_hook(self._on_call)

    def _on_call(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        self.was_called = True
        self.compiled = torch.compiler.is_compiling()


class FrozenChecksums:
    """Signatures of the frozen parameters that a model uses, nearly equal for equal weights, in any precision.

    Unused parameters may differ, such as those of a disabled adapter, or of a head that PEFT has replaced. So may
    those that the script changes, such as a teacher's, and those in `exchanged`, which get the run's values.
    """

    def __init__(self, model: nn.Module, exchanged: Iterable[Tensor] = ()) -> None:
        self._signatures = _frozen_signatures(model, set(map(id, exchanged)))
        self._watches = {model: _CallWatch(model)} if self._signatures else {}
        self._steps = 0
        self.checksums: tuple[float, ...] = ()
        """A checksum of which parameters are used, followed by the sum and the tolerance of each bucket.

        It is empty while unknown, and if the model is compiled or has no frozen tensors.
        """

    def after_step(self) -> None:
        """Watch which modules are called. That begins at the second step, once the model is known not to compile."""
        if not self._signatures:
            return
        self._steps += 1
        was_traced = any(watch.compiled for watch in self._watches.values())
        if was_traced or any(_is_compiled(signature.module) for signature in self._signatures):
            self._signatures = []  # The hooks stay, because removing one would compile the model again.
        elif self._steps == 1:
            modules = {signature.module for signature in self._signatures} - self._watches.keys()
            self._watches |= {module: _CallWatch(module) for module in modules}
        elif self._steps > STEPS:
            self.checksums = self._compute_checksums()
            self.close()

    def _compute_checksums(self) -> tuple[float, ...]:
        """Compute `checksums` from the parameters whose modules were called, and whose values have stayed the same."""
        used = [
            index
            for index, signature in enumerate(self._signatures)
            if self._watches[signature.module].was_called and not signature.has_changed()
        ]
        if not used:
            return ()
        checksums = [float(zlib.crc32(repr(used).encode()))]
        for bucket in range(FROZEN_SUMS):
            signatures = [self._signatures[index] for index in used if index % FROZEN_SUMS == bucket]
            checksums.append(sum(signature.value for signature in signatures))
            checksums.append(math.hypot(*(signature.tolerance for signature in signatures)))
        return tuple(checksums)

    def close(self) -> None:
        """Remove the hooks."""
        for watch in self._watches.values():
            watch.hook.remove()
        self._signatures = []
        self._watches = {}


def _is_compiled(module: nn.Module) -> bool:
    is_script = isinstance(module, torch.jit.ScriptModule)  # A ScriptModule accepts no hooks.
    return is_script or getattr(module, "_compiled_call_impl", None) is not None


class _Signature(NamedTuple):
    """A number that summarizes a frozen parameter. The signatures of unrelated parameters differ by about 1."""

    module: nn.Module
    parameter: Tensor
    value: float = 0.0
    tolerance: float = 0.0
    """How far quantization may have moved it."""

    def has_changed(self) -> bool:
        """Return whether the script has changed the parameter. A quantized one counts as constant."""
        return not self.tolerance and _signature(self.module, self.parameter).value != self.value


def _frozen_signatures(model: nn.Module, exchanged_ids: set[int]) -> list[_Signature]:
    """Return a signature for each of up to TENSORS frozen parameters."""
    by_name = dict(model.named_parameters())
    frozen = [by_name[name] for name in sorted(by_name) if not is_trained(by_name[name])]
    frozen = [parameter for parameter in frozen if id(parameter) not in exchanged_ids]
    if not frozen:
        return []
    owners = {id(parameter): module for module in model.modules() for parameter in module.parameters(recurse=False)}
    stride = max(1, len(frozen) // TENSORS)
    signatures = [_signature(owners[id(parameter)], parameter) for parameter in frozen[::stride]]
    is_any_readable = any(signature.tolerance < UNREADABLE_TOLERANCE for signature in signatures)
    return signatures if is_any_readable else []


def _signature(module: nn.Module, parameter: Tensor) -> _Signature:
    """Return the alternating sum of a normalized sample, which rounding and quantization hardly change."""
    try:
        whole = _dequantized(module, parameter)
    except Exception:  # A failure in a quantization library must not end the run.
        whole = None
    if whole is None:
        return _Signature(module, parameter, tolerance=UNREADABLE_TOLERANCE)
    values = sample(whole, VALUES).cpu()
    norm = float(values.norm())
    value = float(values[::2].sum() - values[1::2].sum()) / norm if 0 < norm < math.inf else 0.0
    return _Signature(module, parameter, value, 0.0 if whole is parameter else QUANTIZED_TOLERANCE)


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
    is_table = parameter.dtype is torch.int64  # Narrower integers may be packed weights.
    is_float = parameter.is_floating_point() and parameter.element_size() > 1
    if type(parameter.data) is Tensor and (is_table or is_float):
        return parameter
    # With 8 bits, bitsandbytes keeps the scales in the parameter, and moves them to the module at its first call.
    for owner in (parameter, getattr(module, "state", None)):
        scale = getattr(owner, "SCB", None)
        if scale is not None and parameter.dtype == torch.int8:
            return parameter.data * scale[:, None]  # This is 127 times too large, which normalizing undoes.
    return None
