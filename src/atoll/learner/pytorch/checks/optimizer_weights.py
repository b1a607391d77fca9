"""Finds weights that an optimizer keeps for itself and writes into the model every few steps, as Lookahead does."""

import weakref
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from atoll.errors import WasteError
from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.learner.pytorch.optim.optimizers import tensors_in
from atoll.learner.pytorch.parallel.local_tensors import local_of

FIRST_STEP = 12
"""First step that is watched. Optimizers have created their state by then."""
LAST_STEP = 64
VALUES = 256
ROUNDING_MAX = 0.15
"""Largest distance of a parameter from its master weights, as a share of its norm. It allows for FP8, int8 and FP4."""


class OptimizerWeights:
    """Compares the largest parameter with the optimizer's other tensors of its shape.

    If such a tensor first differs from the parameter, and equals it after a step that has moved the parameter, it was
    written into the model. Harmless state does not: a momentum is never equal, the average of torch's ASGD is equal
    from the start, and a copy of the previous weights is equal only after a skipped step.
    """

    def __init__(self, optimizers: Sequence[Any]) -> None:
        self._optimizers = list(optimizers)
        self._steps = 0
        self._parameter: Tensor | None = None
        self._previous: Tensor | None = None
        """A sample of the parameter after the previous step or update."""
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
        if self._parameter is not None and self._candidates:
            self._compare(sample(self._parameter, VALUES).clone())
        while self._comparisons and self._comparisons[0][1].ready:
            index, comparison = self._comparisons.popleft()
            is_equal, has_moved = comparison.get().tolist()
            self._record_comparison(index, is_equal=bool(is_equal), has_moved=bool(has_moved))
        if self._steps > LAST_STEP:
            self._end()

    def after_update(self) -> None:
        """Sample the parameter again, so that an update of the run does not count as the optimizer's move."""
        if self._parameter is not None and self._candidates:
            self._previous = sample(self._parameter, VALUES).clone()

    def _compare(self, values: Tensor) -> None:
        """Compare each candidate with a sample of the parameter. The results are tensors, so that nothing waits."""
        assert self._parameter is not None
        has_moved = (values != (values if self._previous is None else self._previous)).any()
        self._previous = values
        for index, other in enumerate(self._candidates):
            tensor = other()
            if tensor is not None:
                is_equal = _equal(tensor, self._parameter)
                self._comparisons.append((index, AsyncHostCopy(torch.stack([is_equal, has_moved]))))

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

    def _record_comparison(self, index: int, *, is_equal: bool, has_moved: bool) -> None:
        if not is_equal:
            self._differed.add(index)
        elif has_moved and index in self._differed:
            raise WasteError(
                "the optimizer overwrites merged updates: it keeps weights of its own and writes them into the model "
                "every few steps, as Lookahead does; use the optimizer inside it"
            )

    def _end(self) -> None:
        self._steps = LAST_STEP + 1
        self._optimizers = []
        self._parameter = None
        self._candidates = []
        self._comparisons.clear()


def holds_copy(optimizers: Sequence[Any], parameter: Tensor) -> bool:
    """Return whether an optimizer has another tensor that rounds to the parameter. This waits for the device."""
    own = local_of(parameter)
    values = sample(own, VALUES).cpu()
    for held in map(local_of, _find_tensors(optimizers, set())):
        is_other = _is_plain(held) and held.numel() == own.numel() and held.data_ptr() != own.data_ptr()
        if is_other and (sample(held, VALUES).cpu() - values).norm() <= ROUNDING_MAX * values.norm():
            return True
    return False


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
