"""Stops a site that changes a parameter which counts as frozen, because none of its optimizers had it at `join`."""

from collections import deque

import torch
from torch import Tensor, nn

from atoll.errors import OptimizerError
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.learner.pytorch.names import is_trained
from atoll.learner.pytorch.parallel.local_tensors import local_of

INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
"""The integer type of each size in bytes."""


class UntrainedParameters:
    """Compares checksums of these parameters at each step. That costs less than their unused gradients do.

    Version counters cannot replace this, because they miss writes through `.data`.
    """

    def __init__(self, model: nn.Module) -> None:
        self._parameters = {
            name: parameter
            for name, parameter in model.named_parameters()
            if parameter.requires_grad and not is_trained(parameter)
        }
        self._recorded: Tensor | None = None
        self._comparisons: deque[AsyncHostCopy] = deque()
        """Whether each parameter had changed, for the steps whose result may still be on its way to the host."""

    def record(self) -> None:
        """Accept the present values, because Atoll has written them."""
        if self._parameters:
            self._recorded = self._checksums()

    def check(self) -> None:
        """Raise OptimizerError if a parameter has changed since `record`. This never waits for a GPU."""
        if self._recorded is None:
            return
        self._comparisons.append(AsyncHostCopy(self._checksums() != self._recorded))
        while self._comparisons and self._comparisons[0].ready:
            has_changed = self._comparisons.popleft().get().tolist()
            if any(has_changed):
                name = list(self._parameters)[has_changed.index(True)]
                raise OptimizerError(
                    f"parameter {name!r} has changed, but counts as frozen, because atoll.join got no optimizer for "
                    "it; start a new run with all optimizers in a list, or with "
                    "options=atoll.JoinOptions(exchange_frozen=True)"
                )

    def _checksums(self) -> Tensor:
        checksums = [_checksum(local_of(parameter).detach()) for parameter in self._parameters.values()]
        return torch.stack([checksum.to(checksums[0].device) for checksum in checksums])


def _checksum(values: Tensor) -> Tensor:
    """Return the sum of the values' bit patterns. Unlike a sum of floats, it rounds no small change away."""
    if type(values) is not Tensor:  # The bits of a subclass are out of reach.
        values = torch.empty(values.shape, dtype=values.dtype, device=values.device).copy_(values)
    integer = INTEGERS[values.element_size()]
    checksum = values.view(integer).sum(dtype=integer).long()  # A wider sum would copy the tensor.
    if values.numel():  # The sum overflows, and so can hide a factor on all values.
        checksum += values.amax().view(integer)
    return checksum
