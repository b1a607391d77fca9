"""Finds weights that an optimizer keeps for itself and writes into the model every few steps, as Lookahead does."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from atoll.learner.notes import note_waste
from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.learner.pytorch.optim.optimizers import tensors_in

FIRST_STEP = 12
"""First step that is watched. Optimizers have created their state by then."""
LAST_STEP = 64
VALUES = 256


class OptimizerWeights:
    """Compares the largest parameter with the optimizer's other tensors of its shape.

    If such a tensor first differs from the parameter and later equals it, it was written into the model. Harmless state
    does neither: a momentum is never equal, and the average of torch's ASGD is equal from the start.
    """

    def __init__(self, optimizers: Sequence[Any]) -> None:
        self._optimizers = list(optimizers)
        self._steps = 0
        self._parameter: Tensor | None = None
        self._candidates: list[weakref.ref[Tensor]] = []
        self._comparisons: deque[tuple[int, AsyncHostCopy]] = deque()
        self._differed: set[int] = set()
        """Indices of the candidates that have differed from the parameter at some step."""

    def after_step(self) -> None:
        """Compare the parameter as the optimizer has left it."""
        if self._steps > LAST_STEP:
            return
        self._steps += 1
        if self._steps == FIRST_STEP:
            self._find_candidates()
        for index, other in enumerate(self._candidates):
            tensor = other()
            if self._parameter is not None and tensor is not None:
                self._comparisons.append((index, AsyncHostCopy(_equal(tensor, self._parameter))))
        while self._comparisons and self._comparisons[0][1].ready:
            index, comparison = self._comparisons.popleft()
            self._record_comparison(index, equal=bool(comparison.get()))
        if self._steps > LAST_STEP:
            self._end()

    def _find_candidates(self) -> None:
        """Choose the largest parameter, and collect the optimizer's other tensors of the same shape."""
        parameters = [tensor for tensor in tensors_in(self._optimizers) if tensor.requires_grad and _is_plain(tensor)]
        if not parameters:
            return
        largest = max(parameters, key=Tensor.numel)
        self._parameter = largest
        parameter_addresses = {parameter.data_ptr() for parameter in parameters}
        held = {id(tensor): tensor for tensor in _find_tensors(self._optimizers, set())}
        for tensor in held.values():
            is_alike = _is_plain(tensor) and tensor.shape == largest.shape and tensor.device == largest.device
            if is_alike and tensor.data_ptr() not in parameter_addresses:
                self._candidates.append(weakref.ref(tensor))

    def _record_comparison(self, index: int, *, equal: bool) -> None:
        if not equal:
            self._differed.add(index)
        elif index in self._differed:
            note_waste(
                "the optimizer keeps weights of its own and writes them into the model every few steps, as Lookahead "
                "does: this overwrites part of the merged updates, and mixes in this learner's first weights; use "
                "the optimizer inside it"
            )
            self._end()

    def _end(self) -> None:
        self._steps = LAST_STEP + 1
        self._optimizers = []
        self._parameter = None
        self._candidates = []
        self._comparisons.clear()


def _is_plain(tensor: Tensor) -> bool:
    return type(tensor.data) is Tensor and tensor.layout is torch.strided and tensor.device.type != "meta"


def _equal(one: Tensor, other: Tensor) -> Tensor:
    """Return whether samples of two tensors are equal. The result is a tensor, so that nothing waits for the GPU."""
    return (sample(one, VALUES).to(other.dtype) == sample(other, VALUES)).all()


def _find_tensors(parts: Any, seen: set[int]) -> Iterator[Tensor]:
    """Find the tensors that optimizers hold, also inside of other optimizers."""
    if isinstance(parts, Tensor):
        yield parts
    elif hasattr(parts, "param_groups"):
        yield from _find_tensors(vars(parts), seen)
    elif isinstance(parts, Mapping | list | tuple) and id(parts) not in seen:
        seen.add(id(parts))
        children = parts.values() if isinstance(parts, Mapping) else parts
        for part in children:
            yield from _find_tensors(part, seen)
