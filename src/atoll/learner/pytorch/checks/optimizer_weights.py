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

FIRST_STEP = 12
LAST_STEP = 64
"""Steps that are watched. Before the first of them, optimizers create their state."""
VALUES = 256


class OptimizerWeights:
    """Compares the largest parameter with the optimizer's other tensors of its shape.

    A tensor that differs from it and equals it later was written into the model. Momenta never equal it; the average of
    torch's ASGD, which is not written back, does so from the start.
    """

    def __init__(self, optimizers: Sequence[Any]) -> None:
        self._optimizers = list(optimizers)
        self._steps = 0
        self._parameter: Tensor | None = None
        self._others: list[weakref.ref[Tensor]] = []
        self._comparisons: deque[tuple[int, AsyncHostCopy]] = deque()
        self._differed: set[int] = set()

    def stepped(self) -> None:
        """Look at the parameter as the optimizer left it."""
        if self._steps > LAST_STEP:
            return
        self._steps += 1
        if self._steps == FIRST_STEP:
            self._find()
        for index, other in enumerate(self._others):
            if self._parameter is not None and (tensor := other()) is not None:
                self._comparisons.append((index, AsyncHostCopy(_equal(tensor, self._parameter))))
        while self._comparisons and self._comparisons[0][1].ready:
            index, comparison = self._comparisons.popleft()
            self._record(index, equal=bool(comparison.get()))
        if self._steps > LAST_STEP:
            self._end()

    def _find(self) -> None:
        groups = (group["params"] for optimizer in self._optimizers for group in optimizer.param_groups)
        parameters = [p for params in groups for p in params if p.requires_grad and _is_plain(p)]
        if parameters:
            largest = self._parameter = max(parameters, key=Tensor.numel)
            known = {p.data_ptr() for p in parameters}
            found = {id(tensor): tensor for tensor in _tensors(self._optimizers, set())}.values()
            alike = (tensor for tensor in found if _is_plain(tensor) and tensor.shape == largest.shape)
            self._others = [weakref.ref(t) for t in alike if t.device == largest.device and t.data_ptr() not in known]

    def _record(self, index: int, *, equal: bool) -> None:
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
        self._others = []
        self._comparisons.clear()


def _is_plain(tensor: Tensor) -> bool:
    return type(tensor.data) is Tensor and tensor.layout is torch.strided and tensor.device.type != "meta"


def _equal(one: Tensor, other: Tensor) -> Tensor:
    """Whether a sample of their values is equal, as a tensor: nothing waits for the GPU."""
    return (sample(one, VALUES).to(other.dtype) == sample(other, VALUES)).all()


def _tensors(parts: Any, seen: set[int]) -> Iterator[Tensor]:
    """Find the tensors that optimizers hold, also inside of other optimizers."""
    if isinstance(parts, Tensor):
        yield parts
    elif hasattr(parts, "param_groups"):
        yield from _tensors(vars(parts), seen)
    elif isinstance(parts, Mapping | list | tuple) and id(parts) not in seen:
        seen.add(id(parts))
        for part in parts.values() if isinstance(parts, Mapping) else parts:
            yield from _tensors(part, seen)
