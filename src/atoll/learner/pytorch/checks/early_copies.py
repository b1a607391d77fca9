"""Finds copies of the weights that a script made before `atoll.join`, and warns about them. It changes no tensor.

A moving average of the replaced weights pulls toward them for a long time. A reference model looks the same at first,
so a copy counts as a moving average only once the script moves it toward the model.
"""

from __future__ import annotations

import gc
import operator
import sys
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, compress, repeat, starmap
from typing import Any

import torch
from torch import Tensor, nn

from atoll.learner.notes import note
from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.learner.pytorch.names import has_address
from atoll.learner.pytorch.parallel.local_tensors import local_of

VALUES = 32
CHECK_EVERY_STEPS = 4
COSINE_MIN = 0.9
"""A copy counts as a moving average if its change points toward the model with at least this cosine."""
FROZEN_STEPS = 128
"""Steps after which a copy that has not changed is taken for a reference model."""
Signature = tuple[tuple[int, ...], tuple[float, ...]]
"""A tensor's shape, and some of its values in the precision in which the run sends them."""


Pairs = list[tuple[Tensor, Tensor]]
"""Each tensor of a copy, with the model's tensor from which it was made."""


@dataclass
class _Copy:
    """A copy of the model. Only one of its tensors, the *probe*, is watched."""

    probe: weakref.ref[Tensor]
    """The reference is weak, so the script can free its copy."""
    original: Tensor
    """The model's tensor from which the probe was made."""
    before: Tensor
    """Values of the probe at the last check."""
    pending: tuple[AsyncHostCopy, AsyncHostCopy] | None = None
    """Samples of the probe and of the model's tensor that are on their way to the host."""

    def check(self) -> bool:
        """Warn if the copy has turned out to be a moving average. Returns whether it needs no more checks."""
        probe = self.probe()
        if probe is None:
            return True
        if self.pending is None:
            self.pending = (AsyncHostCopy(_sample_values(probe)), AsyncHostCopy(_sample_values(self.original)))
        probe_sample, model_sample = self.pending
        if not (probe_sample.ready and model_sample.ready):
            return False
        self.pending = None
        before = self.before
        now = probe_sample.get()
        model = model_sample.get()
        self.before = now
        if torch.cosine_similarity(now - before, model - before, dim=0, eps=1e-20) < COSINE_MIN:
            return False  # It has not changed, or it was cast or trained.
        # A copy that has moved most of the way to the model is harmless.
        is_nearer_to_old_weights = (now - before).norm() < (now - model).norm()
        if is_nearer_to_old_weights:
            note(
                "a moving average that the script made before atoll.join still holds the weights that the run "
                "replaced; create it after join, or in a Trainer's on_train_begin or Lightning's on_train_start"
            )
        return True


class EarlyCopies:
    """Create this before the model receives the run's weights, and call `after_join` after that."""

    def __init__(self, model: nn.Module) -> None:
        self._found = _CopyFinder(model).find()
        self._copies: list[_Copy] = []
        self._reports_frozen = False

    def after_join(self, *, at_the_start: bool) -> None:
        """Watch the copies that now differ from the model. `at_the_start` is True if the run has not trained yet."""
        for pairs in self._found:
            distances = [_matrix_distance(copy, original) for copy, original in pairs]
            if any(distances):
                probe, original = pairs[distances.index(max(distances))]
                self._copies.append(_Copy(weakref.ref(probe), original, _sample_values(probe).cpu().clone()))
        self._found = []
        self._reports_frozen = at_the_start

    def after_step(self, step: int) -> None:
        """Check the copies if that is due."""
        if step % CHECK_EVERY_STEPS == 0:
            self._copies = [copy for copy in self._copies if not copy.check()]
        if self._copies and self._reports_frozen and step == FROZEN_STEPS:
            note(
                "the script copied the model before atoll.join, and that copy has not received the run's "
                "weights; if it is a reference or a teacher, copy the model after join"
            )


class _CopyFinder:
    """Searches all objects of the process for modules, lists and dictionaries whose tensors equal the model's."""

    def __init__(self, model: nn.Module) -> None:
        self._trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._state = _state(model)
        self._orders = [self._trained, list(model.parameters()), self._state]
        """The orders in which a script may have listed the model's tensors."""
        self._shapes = {tensor.shape for tensor in self._state}
        self._signatures: dict[int, Signature] = {}

    def find(self) -> list[Pairs]:
        """Return all copies. Tensors that are the model's own, or that an optimizer trains, are no copies."""
        is_readable = all(has_address(local_of(parameter)) for parameter in self._trained)
        # A sleeping vLLM has unmapped its copy of the weights, and reading those would ruin the CUDA context.
        if not is_readable or "vllm" in sys.modules:
            return []
        objects = _objects_except_tuples()
        known_addresses = {_address(tensor) for tensor in (*self._trained, *_optimized_tensors(objects))}
        trained_ids = set(map(id, self._trained))
        copies = []
        for tensors in sorted(self._containers(objects), key=len, reverse=True):
            if all(_address(tensor) in known_addresses for tensor in tensors):
                continue
            pairs = [
                (copy, original)
                for copy, original in self._match(tensors)
                if id(original) in trained_ids and _address(copy) not in known_addresses
            ]
            # Constant tensors prove nothing: all fresh norm layers are equal.
            if any(self._has_varied_values(original) for _, original in pairs):
                copies.append(pairs)
                known_addresses.update(_address(copy) for copy, _ in pairs)
        return copies

    def _containers(self, objects: list[Any]) -> Iterator[list[Tensor]]:
        """Yield the tensors of each module, list and dictionary whose shapes all occur in the model."""
        for candidate in objects:
            # `isinstance` is avoided throughout, because it runs code in proxy objects.
            kind = type(candidate)
            if kind is list or issubclass(kind, dict):
                items = dict.values(candidate) if issubclass(kind, dict) else candidate
                first = next(iter(items), None)
                if not issubclass(type(first), Tensor) or len(items) > len(self._state):
                    continue
                tensors = list(items)
            elif issubclass(kind, nn.Module) and "_parameters" in vars(candidate):
                tensors = list(nn.Module.parameters(candidate))
            else:
                continue
            # A matrix is required, because a data set may have millions of vectors in the shape of a bias.
            if all(map(self._may_be_a_copy, tensors)) and any(tensor.ndim > 1 for tensor in tensors):
                yield tensors

    def _may_be_a_copy(self, tensor: Any) -> bool:
        return issubclass(type(tensor), Tensor) and not nn.parameter.is_lazy(tensor) and tensor.shape in self._shapes

    def _match(self, tensors: Sequence[Tensor]) -> Pairs:
        """Return the tensors with their originals, if they equal consecutive tensors of the model."""
        for order in self._orders:
            for start in range(len(order) - len(tensors) + 1):
                if all(self._are_equal(tensor, order[index]) for index, tensor in enumerate(tensors, start)):
                    return list(zip(tensors, order[start:], strict=False))
        return []

    def _are_equal(self, copy: Tensor, original: Tensor) -> bool:
        if copy.shape != original.shape:
            return False
        return copy is original or self._signature(copy) == self._signature(original)

    def _has_varied_values(self, tensor: Tensor) -> bool:
        _, values = self._signature(tensor)
        return len(set(values)) > 1

    def _signature(self, tensor: Tensor) -> Signature:
        if id(tensor) not in self._signatures:
            is_readable = tensor.is_floating_point() and has_address(local_of(tensor))
            values = tuple(_sample_in_bf16(tensor).tolist()) if is_readable else ()
            self._signatures[id(tensor)] = (tuple(local_of(tensor).shape), values)
        return self._signatures[id(tensor)]


def _optimized_tensors(objects: list[Any]) -> Iterator[Tensor]:
    for candidate in objects:
        if issubclass(type(candidate), torch.optim.Optimizer):
            for group in vars(candidate).get("param_groups", ()):
                yield from group["params"]


def _matrix_distance(copy: Tensor, original: Tensor) -> float:
    """Return the distance between samples of two tensors; 0 for vectors, which make poor probes."""
    if original.ndim <= 1:
        return 0.0
    return float((_sample_in_bf16(copy) - _sample_in_bf16(original)).norm())


def _objects_except_tuples() -> list[Any]:
    """Return all objects that the garbage collector tracks, except tuples.

    A reference to a tuple that another thread is still building raises SystemError in that thread. So listing,
    filtering and releasing happen in one C-level call, during which no other thread runs.
    """
    everything = list[Any]()
    kept = list[Any]()
    # These two iterators are lazy. They do their work only within the call of `list` below.
    all_objects = chain.from_iterable(starmap(gc.get_objects, [()]))
    non_tuples = compress(everything, map(operator.is_not, map(type, everything), repeat(tuple)))
    steps = partial(everything.extend, all_objects), partial(kept.extend, non_tuples), everything.clear
    list(map(operator.methodcaller("__call__"), steps))
    # `kept` is itself among the objects, and that cycle would keep all of them alive.
    found = kept.copy()
    kept.clear()
    return found


def _state(model: nn.Module) -> list[Tensor]:
    """Return the model's tensors in the order of its `state_dict`, without the hooks that this would run."""
    found = []
    for _, module in model.named_modules(remove_duplicate=False):
        buffers = [buffer for name, buffer in module._buffers.items() if name not in module._non_persistent_buffers_set]
        found += [tensor for tensor in (*module._parameters.values(), *buffers) if tensor is not None]
    return found


def _address(tensor: Tensor) -> int:
    local = local_of(tensor)
    return int(local.data_ptr()) if has_address(local) else id(tensor)


def _sample_values(tensor: Tensor) -> Tensor:
    return sample(local_of(tensor), VALUES)


def _sample_in_bf16(tensor: Tensor) -> Tensor:
    return _sample_values(tensor).cpu().to(torch.bfloat16).float()
