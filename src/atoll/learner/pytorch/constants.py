"""Keeps a rank's integer buffers in step with the run's: it takes them at `join`, and reports their changes (R29)."""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.errors import LayoutError
from atoll.learner.exchange.action_executor import PendingConstants, no_constants
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.protocol.messages import ConstantPart


class HeldConstant(NamedTuple):
    """A local tensor, and the bytes of the run's tensor that it holds."""

    local: str
    part: ConstantPart


class Constants:
    """Creating it writes the run's values into `tensors`. Raises LayoutError if a value does not fit."""

    def __init__(self, tensors: Mapping[str, Tensor], held: Sequence[HeldConstant]) -> None:
        self._tensors = tensors
        self._held = held
        self._changed: set[str] = set()
        """The local names of those that have ever changed. They may return to their first value."""
        for local, part in held:
            tensor = tensors.get(local)
            if tensor is None or len(part.value) != tensor.nbytes:
                raise LayoutError(f"constant {local!r} of the run does not fit the model; join with the run's model")
            with torch.no_grad():
                tensor.copy_(torch.frombuffer(bytearray(part.value), dtype=tensor.dtype).view(tensor.shape))

    def read_changes(self) -> PendingConstants:
        """Start copying the present values to the host."""
        # A buffer whose size has changed, as a cache's does, no longer has a place in the run's model.
        held = list(filter(self._has_kept_size, self._held))
        if not held:
            return no_constants
        flat = [self._tensors[local].contiguous().view(-1).view(torch.uint8) for local, _ in held]
        copy = AsyncHostCopy(torch.cat([values.to(flat[0].device, non_blocking=flat[0].is_cuda) for values in flat]))
        return lambda: self._changes(held, copy.get().numpy().tobytes())

    def _has_kept_size(self, constant: HeldConstant) -> bool:
        tensor = self._tensors.get(constant.local)
        return tensor is not None and tensor.nbytes == len(constant.part.value)

    def _changes(self, held: Sequence[HeldConstant], data: bytes) -> tuple[ConstantPart, ...]:
        starts = accumulate((len(part.value) for _, part in held), initial=0)
        changes = []
        for (local, first), start in zip(held, starts, strict=False):
            value = data[start : start + len(first.value)]
            if value != first.value:
                self._changed.add(local)
            if local in self._changed:
                changes.append(first._replace(value=value))
        return tuple(changes)
