"""Which tensors of a model take part, and under which names.

Names are those of the plain model; prefixes of wrappers are removed. Compiled, data-parallel and plain learners can
therefore train one model, and its file loads into any of them. Trainable parameters take part, and so do buffers that a
`state_dict` contains: floating-point buffers are averaged, and integers are copied (constants.py). Frozen
parameters can be offered to the run (frozen.py). Everything else remains local to each learner.
"""

import functools
import re
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor, nn

from atoll.learner.options import shares_buffer
from atoll.tensors.layout import (
    BUFFER,
    CONSTANT,
    CONSTANT_BYTES,
    CONSTANTS_BYTES_MAX,
    DTYPES,
    FROZEN,
    KINDS,
    PARAMETER,
    Fragment,
    TensorSpec,
)

WRAPPER_ATTRIBUTES = frozenset({"_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module", "_forward_module"})
"""Attributes in which torch.compile, FSDP, activation checkpointing and Fabric keep the wrapped module."""
MODULE_WRAPPERS = (nn.parallel.DistributedDataParallel, nn.DataParallel)
"""Wrappers that keep the wrapped module as `module`, a name that user modules may also have."""
UNTRAINED = "atoll_untrained"
"""Attribute of a parameter that has `requires_grad`, but is in none of the script's optimizers."""


class FrozenRole(Enum):
    """How the parameters that are not trained take part in a run."""

    BASE = auto()
    """Not at all. Every site loads them from the same base model."""
    OFFERED = auto()
    """Like floating-point buffers, if the run takes them."""
    TRAINABLE = auto()
    """Like the other parameters, so that the script may unfreeze them."""


@dataclass(frozen=True, slots=True)
class TensorRef:
    """The place of a tensor in a module. The tensor is looked up at each use, since it may be replaced."""

    module: nn.Module
    leaf: str
    buffer: bool

    @property
    def home(self) -> dict[str, Any]:
        """The module's dictionary that holds the tensor."""
        home: dict[str, Any] = self.module._buffers if self.buffer else self.module._parameters
        return home

    @property
    def tensor(self) -> Tensor | None:
        """The current tensor."""
        return self.home.get(self.leaf)


def _is_wrapper(module: nn.Module) -> bool:
    is_engine = any(kind.__name__ == "DeepSpeedEngine" for kind in type(module).__mro__)
    return is_engine or isinstance(module, MODULE_WRAPPERS)


def modules_of(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield (prefix without wrappers, module), depth first; a shared module once per place."""
    yield prefix, module
    for name, child in module._modules.items():
        is_second_reference = name == "_original_module" and "_forward_module" in module._modules  # in Fabric
        if child is None or is_second_reference:
            continue
        is_wrapped = name in WRAPPER_ATTRIBUTES or (name == "module" and _is_wrapper(module))
        yield from modules_of(child, prefix if is_wrapped else f"{prefix}{name}.")


def refs_of(model: nn.Module) -> Iterator[tuple[str, TensorRef]]:
    """Yield every parameter and every buffer of a `state_dict` by name; tied tensors under all their names."""
    for prefix, module in modules_of(model):
        for leaf in module._parameters:
            yield prefix + leaf, TensorRef(module, leaf, buffer=False)
        for leaf in module._buffers.keys() - module._non_persistent_buffers_set:
            yield prefix + leaf, TensorRef(module, leaf, buffer=True)


def is_trained(tensor: Tensor) -> bool:
    """Return whether the script trains a tensor. All other parameters count as frozen."""
    return bool(tensor.requires_grad and not getattr(tensor, UNTRAINED, False))


def has_address(tensor: Tensor) -> bool:
    """Return whether a tensor has a memory address. DTensors and meta tensors have none."""
    if type(tensor) not in (nn.Parameter, Tensor) or tensor.is_meta:
        return False
    return bool(tensor.numel() and tensor.layout is torch.strided and tensor.data_ptr())


def identity_of(tensor: Tensor) -> Hashable:
    """Return a key that is equal for tied tensors, including two Parameters that share memory."""
    if not has_address(tensor):
        return id(tensor)
    return (tensor.data_ptr(), tensor.device, tensor.dtype, tensor.shape, tensor.stride())


@dataclass(frozen=True, slots=True)
class _NamedTensor:
    """A tensor with all its names, sorted."""

    names: list[str]
    tensor: Tensor


def _tensors_by_kind(model: nn.Module, *, frozen: FrozenRole = FrozenRole.BASE) -> dict[str, list[_NamedTensor]]:
    """Return the tensors of each kind, sorted by name. A tensor that is trained under any name is a parameter."""
    found: dict[str, dict[Hashable, _NamedTensor]] = {kind: {} for kind in KINDS}
    parameters = set()
    for name, ref in refs_of(model):
        tensor = ref.tensor
        if tensor is None:
            continue
        identity = identity_of(tensor)
        kind = _kind_of(ref, tensor, frozen=frozen)
        if not ref.buffer:
            parameters.add(identity)
        if kind is not None:
            found[kind].setdefault(identity, _NamedTensor([], tensor)).names.append(name)
    order = name_order(model)
    kinds = {}
    for kind, named_tensors in found.items():
        taken = found[PARAMETER].keys() if kind == FROZEN else parameters
        chosen = [named for identity, named in named_tensors.items() if kind == PARAMETER or identity not in taken]
        for named in chosen:
            named.names.sort(key=order)
        kinds[kind] = sorted(chosen, key=lambda named: named.names[0])
    return kinds


def name_order(model: nn.Module) -> Callable[[str], tuple[bool, str]]:
    """Return the sort key for the names of a tied tensor. Those that a Hugging Face model does not save come last."""
    tied_key_lists = (getattr(type(module), "_tied_weights_keys", None) for module in model.modules())
    outermost = next(filter(None, tied_key_lists), ())
    omitted = [re.compile(pattern) for pattern in outermost]
    return lambda name: (any(pattern.search(name) for pattern in omitted), name)


def _dtype(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _kind_of(ref: TensorRef, tensor: Tensor, *, frozen: FrozenRole) -> str | None:
    """Return the kind of a tensor, or None if it remains local to the learner."""
    if ref.buffer:
        return _kind_of_buffer(tensor)
    if is_trained(tensor) or (frozen is FrozenRole.TRAINABLE and _dtype(tensor) in DTYPES):
        return PARAMETER
    return FROZEN if frozen is FrozenRole.OFFERED and _can_average(tensor) else None


def _can_average(parameter: Tensor) -> bool:
    if _dtype(parameter) not in DTYPES:
        return False
    if hasattr(parameter, "placements"):  # Reading its values would need all ranks.
        return True
    is_expanded = parameter.layout is torch.strided and 0 in parameter.stride()  # It cannot be written.
    return not is_expanded and _kind_of_buffer(parameter) == BUFFER


def _kind_of_buffer(tensor: Tensor) -> str | None:
    if not tensor.numel() or tensor.is_sparse or tensor.is_quantized:
        return None
    if _dtype(tensor) in CONSTANT_BYTES:
        return None if tensor.device.type == "meta" else CONSTANT
    # A buffer with infinite values is a mask, not a statistic, and the syncer would refuse it.
    return BUFFER if _dtype(tensor) in DTYPES and _is_finite(tensor) else None


def _is_finite(tensor: Tensor) -> bool:
    if tensor.device.type == "meta":
        return True
    values = tensor.cpu() if type(tensor) is Tensor else tensor  # Checking on the host spares the device's memory.
    return bool(torch.isfinite(values).all())


def _embedding_weights(model: nn.Module) -> set[Hashable]:
    modules = (module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
    return {identity_of(module.weight) for module in modules}


def specs_of(
    model: nn.Module,
    buffers: str | tuple[str, ...] = "average",
    global_name: Callable[[str], str] = str,
    *,
    frozen: FrozenRole = FrozenRole.BASE,
) -> tuple[TensorSpec, ...]:
    """Return the tensors of `model` that take part in a run, sorted by name.

    A tied tensor appears once: under the name that Hugging Face saves, or else the one that sorts first. The weights of
    nn.Embedding and nn.EmbeddingBag are marked as `embedding`.

    Args:
        model: The model.
        buffers: As in `JoinOptions`.
        global_name: Returns a tensor's name in the whole model, which the patterns of `buffers` must match.
        frozen: The role of frozen parameters.
    """
    named_tensors = _tensors_by_kind(model, frozen=frozen)
    embeddings = _embedding_weights(model)
    specs = [
        _spec_of(named, PARAMETER, embedding=identity_of(named.tensor) in embeddings)
        for named in named_tensors[PARAMETER]
    ]

    def is_shared(named: _NamedTensor) -> bool:
        return shares_buffer(buffers, global_name(named.names[0]))

    specs += [_spec_of(named, BUFFER) for named in named_tensors[BUFFER] if is_shared(named)]
    specs += [_spec_of(named, FROZEN) for named in named_tensors[FROZEN] if is_shared(named)]
    specs += _constants([named for named in named_tensors[CONSTANT] if is_shared(named)])
    return tuple(sorted(specs, key=lambda spec: spec.name))


def _spec_of(named: _NamedTensor, kind: str, *, embedding: bool = False, value: bytes = b"") -> TensorSpec:
    first, *others = named.names
    return TensorSpec(
        name=first,
        shape=tuple(named.tensor.shape),
        dtype=_dtype(named.tensor),
        embedding=embedding,
        aliases=tuple(others),
        kind=kind,
        value=value,
    )


def _constants(named_tensors: list[_NamedTensor]) -> list[TensorSpec]:
    """Return the specs of integer buffers, smallest first, as long as they fit into CONSTANTS_BYTES_MAX together."""
    specs = []
    remaining_bytes = CONSTANTS_BYTES_MAX
    for named in sorted(named_tensors, key=lambda named: (named.tensor.nbytes, named.names[0])):
        remaining_bytes -= named.tensor.nbytes
        if remaining_bytes >= 0:
            value = named.tensor.detach().cpu().contiguous().numpy().tobytes()
            specs.append(_spec_of(named, CONSTANT, value=value))
    return specs


def local_names(model: nn.Module, specs: tuple[TensorSpec, ...]) -> list[str]:
    """Return the sorted `state_dict` names that are not part of the run, and so remain local to each learner."""
    shared = {name for spec in specs for name in (spec.name, *spec.aliases)}
    return sorted({name for name, ref in refs_of(model) if ref.tensor is not None} - shared)


_registrations = [0]
"""Counts every assignment of a submodule, parameter or buffer in this process, so that `refresh` can be cheap."""


@functools.cache
def _count_registrations() -> None:
    def count(module: nn.Module, name: str, part: object) -> None:
        _registrations[0] += 1

    nn.modules.module.register_module_module_registration_hook(count)
    nn.modules.module.register_module_parameter_registration_hook(count)
    nn.modules.module.register_module_buffer_registration_hook(count)


class ModelTensors(Mapping[str, Tensor]):
    """Name -> current tensor of a model, for all its tensors; tied ones under all their names.

    Replaced tensors are found automatically; call `refresh` after modules may have been added or replaced.
    """

    def __init__(self, model: nn.Module) -> None:
        _count_registrations()
        self._model = model
        self.reload()

    def refresh(self) -> None:
        """Update the list of tensors if a module has been added or removed. Costs next to nothing otherwise."""
        removed = any(len(module._modules) != count for module, count in self._parents)
        if removed or self._registrations != _registrations[0]:
            self.reload()

    def reload(self) -> None:
        """Update the list of tensors from the model's modules."""
        self._registrations = _registrations[0]
        self._parents = [(module, len(module._modules)) for _, module in modules_of(self._model) if module._modules]
        self._refs = dict(refs_of(self._model))
        self._lookups: dict[int, tuple[tuple[TensorSpec, ...], list[tuple[dict[str, Any], str]]]] = {}
        """Cache of `several`: {id(specs): (specs, [(module's dictionary, key) for each tensor])}.

        It keeps `specs` alive, so that no other tuple can get the same id.
        """
        self._views: dict[int, list[Tensor]] = {}
        self._copy = torch.empty(0, dtype=torch.float32, device="cpu")

    def several(self, specs: tuple[TensorSpec, ...]) -> list[Tensor | None]:
        """Return the current tensor of each spec, or None if it is missing. Calls with the same tuple are fast."""
        if id(specs) not in self._lookups:
            refs = (self._refs.get(spec.name) for spec in specs)
            homes = [({}, "") if ref is None else (ref.home, ref.leaf) for ref in refs]
            self._lookups[id(specs)] = (specs, homes)
        _, homes = self._lookups[id(specs)]
        return [home.get(leaf) for home, leaf in homes]

    def scratch(self, fragment: Fragment) -> tuple[Tensor, Sequence[Tensor]]:
        """Return memory for the values of a fragment: flat (fp32), and as its tensors. Valid until the next call.

        Creating thousands of views costs more than copying their values, so they are kept.
        """
        size = fragment.size
        specs = fragment.tensors
        if size > len(self._copy):
            self._copy = torch.empty(size, dtype=torch.float32, device="cpu")
            self._views = {}
        if id(specs) not in self._views:
            parts = self._copy[:size].split([spec.size for spec in specs])
            self._views[id(specs)] = [part.view(spec.shape) for part, spec in zip(parts, specs, strict=True)]
        return self._copy[:size], self._views[id(specs)]

    def __getitem__(self, name: str) -> Tensor:
        tensor = self._refs[name].tensor
        if tensor is None:
            raise KeyError(name)
        return tensor

    def __iter__(self) -> Iterator[str]:
        return (name for name, ref in self._refs.items() if ref.tensor is not None)

    def __len__(self) -> int:
        return sum(1 for _ in self)
