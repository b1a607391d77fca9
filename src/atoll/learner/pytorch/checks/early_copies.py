"""Finds copies of the weights that a script made before `atoll.join`, and restarts those that are moving averages.

A moving average of the replaced weights would pull toward them for a long time. A reference model looks the same at
first, but must keep its weights. So a copy is overwritten only once the script moves it toward the model.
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
TOWARD_MIN = 0.9
"""Least cosine between the change of a moving average and its way to the model."""
FROZEN_STEPS = 128
"""Steps after which a copy that has not changed is taken for a reference model."""
Signature = tuple[tuple[int, ...], tuple[float, ...]]
"""A tensor's shape, and some of its values in the precision in which the run sends them."""


@dataclass
class _Copy:
    pairs: list[tuple[weakref.ref[Tensor], Tensor]]
    """Each of its tensors, which the script may free, with the model's."""
    probe: int
    """Index of the pair that is watched."""
    before: Tensor
    """Values of the probe at the last check."""
    pending: tuple[AsyncHostCopy, AsyncHostCopy] | None = None


class EarlyCopies:
    """Create this before the model receives the run's weights, and call `joined` after that."""

    def __init__(self, model: nn.Module) -> None:
        self._signatures: dict[int, Signature] = {}
        self._trained = [each for each in model.parameters() if each.requires_grad]
        self._orders = [self._trained, list(model.parameters()), _state(model)]
        self._shapes = {each.shape for each in self._orders[-1]}
        readable = all(has_address(local_of(each)) for each in self._trained)
        # A sleeping vLLM has unmapped its copy of the weights, and reading those would ruin the CUDA context.
        self._found = self._find() if readable and "vllm" not in sys.modules else []
        self._signatures = {}
        self._orders = []
        self._copies: list[_Copy] = []
        self._reports_frozen = False

    def joined(self, *, at_the_start: bool) -> None:
        """Watch the copies whose weights `join` has replaced. at_the_start: the model has the run's first weights."""
        for pairs in self._found:
            distances = [float((_rounded(copy) - _rounded(own)).norm()) * (own.ndim > 1) for copy, own in pairs]
            if any(distances):
                probe = distances.index(max(distances))
                weak = [(weakref.ref(copy), own) for copy, own in pairs]
                self._copies.append(_Copy(weak, probe, _values(pairs[probe][0]).cpu().clone()))
        self._found = []
        self._reports_frozen = at_the_start

    def stepped(self, step: int) -> None:
        """Overwrite each copy that has begun to follow the model, but is still nearer to the replaced weights."""
        if step % CHECK_EVERY_STEPS == 0:
            self._copies = [copy for copy in self._copies if not self._settle(copy)]
        if self._copies and self._reports_frozen and step == FROZEN_STEPS:
            note(
                "the script copied the model before atoll.join, and that copy has not received the run's "
                "weights; if it is a reference or a teacher, copy the model after join"
            )

    def _settle(self, copy: _Copy) -> bool:
        """Return whether a copy needs no more watching."""
        if (probe := copy.pairs[copy.probe][0]()) is None:
            return True
        if copy.pending is None:
            copy.pending = AsyncHostCopy(_values(probe)), AsyncHostCopy(_values(copy.pairs[copy.probe][1]))
        if not all(each.ready for each in copy.pending):
            return False
        (now, model) = (each.get() for each in copy.pending)
        copy.pending = None
        before = copy.before
        copy.before = now
        if torch.cosine_similarity(now - before, model - before, dim=0, eps=1e-20) < TOWARD_MIN:
            return False  # it has not changed, or it was cast or trained
        if (now - before).norm() < (now - model).norm():
            with torch.no_grad():
                for theirs, ours in copy.pairs:
                    if (tensor := theirs()) is not None:
                        local_of(tensor).copy_(local_of(ours))
            note("a moving average that the script made before atoll.join now continues from the run's weights")
        return True

    def _find(self) -> list[list[tuple[Tensor, Tensor]]]:
        """Return each copy as pairs. Tensors that are the model's own, or that an optimizer trains, are no copies."""
        objects = _objects_except_tuples()
        optimizers = (each for each in objects if issubclass(type(each), torch.optim.Optimizer))
        groups = (group for each in optimizers for group in vars(each).get("param_groups", ()))
        taken = {_address(each) for each in (*self._trained, *(p for group in groups for p in group["params"]))}
        trained = set(map(id, self._trained))
        found = []
        for tensors in sorted(self._containers(objects), key=len, reverse=True):
            if all(_address(each) in taken for each in tensors):
                continue
            pairs = [pair for pair in self._match(tensors) if id(pair[1]) in trained and _address(pair[0]) not in taken]
            if any(len(set(self._signature(own)[1])) > 1 for _, own in pairs):  # any norm layer has ones and zeros
                found.append(pairs)
                taken.update(_address(copy) for copy, _ in pairs)
        return found

    def _containers(self, objects: list[Any]) -> Iterator[list[Tensor]]:
        """Yield the tensors of each module, list and dictionary whose shapes all occur in the model."""
        for each in objects:
            if type(each) is list or issubclass(type(each), dict):
                items = each if type(each) is list else dict.values(each)
                if not issubclass(type(next(iter(items), None)), Tensor) or len(items) > len(self._orders[-1]):
                    continue
                tensors = list(items)
            elif issubclass(type(each), nn.Module) and "_parameters" in vars(each):
                tensors = list(nn.Module.parameters(each))
            else:
                continue
            # A data set may have millions of vectors in the shape of a bias.
            if all(map(self._may_be_a_copy, tensors)) and any(tensor.ndim > 1 for tensor in tensors):
                yield tensors

    def _may_be_a_copy(self, tensor: Any) -> bool:
        return issubclass(type(tensor), Tensor) and not nn.parameter.is_lazy(tensor) and tensor.shape in self._shapes

    def _match(self, tensors: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
        """Return the tensors with their originals, if they equal consecutive tensors of the model."""
        for order in self._orders:
            for start in range(len(order) - len(tensors) + 1):
                if all(self._equal(each, order[start + index]) for index, each in enumerate(tensors)):
                    return list(zip(tensors, order[start:], strict=False))
        return []

    def _equal(self, copy: Tensor, own: Tensor) -> bool:
        return copy.shape == own.shape and (copy is own or self._signature(copy) == self._signature(own))

    def _signature(self, tensor: Tensor) -> Signature:
        if id(tensor) not in self._signatures:
            readable = tensor.is_floating_point() and has_address(local_of(tensor))
            values = tuple(_rounded(tensor).tolist()) if readable else ()
            self._signatures[id(tensor)] = tuple(local_of(tensor).shape), values
        return self._signatures[id(tensor)]


def _objects_except_tuples() -> list[Any]:
    """Return all objects that the garbage collector tracks, except tuples.

    A reference to a tuple that another thread is still building raises SystemError in that thread. So listing,
    filtering and releasing happen in one C-level call, during which no other thread runs.
    """
    everything = list[Any]()
    kept = list[Any]()
    listed = chain.from_iterable(starmap(gc.get_objects, [()]))
    others = compress(everything, map(operator.is_not, map(type, everything), repeat(tuple)))
    steps = partial(everything.extend, listed), partial(kept.extend, others), everything.clear
    list(map(operator.methodcaller("__call__"), steps))
    # it contains itself, and would keep everything alive
    found = kept.copy()
    kept[:] = []
    return found


def _state(model: nn.Module) -> list[Tensor]:
    """Return the model's tensors in the order of its `state_dict`, without the hooks that this would run."""
    found = []
    for _, module in model.named_modules(remove_duplicate=False):
        buffers = (each for name, each in module._buffers.items() if name not in module._non_persistent_buffers_set)
        found += [each for each in (*module._parameters.values(), *buffers) if each is not None]
    return found


def _address(tensor: Tensor) -> int:
    local = local_of(tensor)
    return int(local.data_ptr()) if has_address(local) else id(tensor)


def _values(tensor: Tensor) -> Tensor:
    return sample(local_of(tensor), VALUES)


def _rounded(tensor: Tensor) -> Tensor:
    return _values(tensor).cpu().to(torch.bfloat16).float()
