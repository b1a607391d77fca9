"""Tells the weights that training has left from others, such as a best checkpoint or an average (R41).

It compares values, because PyTorch's version counters miss writes through `.data`, and also count a swap that the
script has undone. Samples stay on their device until the learner ends, so no step waits for them.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.names import is_trained
from atoll.learner.pytorch.optim.optimizers import is_capturing, watchable
from atoll.learner.pytorch.parallel import zero
from atoll.learner.pytorch.parallel.declared import shard_of
from atoll.learner.pytorch.parallel.held_blocks import HeldBlocks
from atoll.learner.pytorch.parallel.local_tensors import local_of

TENSORS = 8
"""Number of sampled parameters. A checkpoint or an average changes all of them, and each costs time in every step."""
VALUES = 64


class TrainedWeights:
    """Samples of one rank's parameters, at the last step boundary and around the optimizer step that has followed it.

    A script may leave between `optimizer.step()` and `learner.step()`. That step is training too.
    """

    def __init__(self, tensors: HeldBlocks, optimizers: Sequence[Any]) -> None:
        self._tensors = tensors
        self._parameters = _choose_parameters(tensors)
        self._at_boundary = torch.empty(0, device="cpu", dtype=torch.float32)
        self._before_step = self._at_boundary
        self._after_step = self._at_boundary
        self._optimizer_steps = 0
        """Steps of all optimizers since the boundary."""
        watched = watchable(optimizers)
        self._optimizer_count = len(watched)
        self._hooks = [optimizer.register_step_pre_hook(self._before_optimizer_step) for optimizer in watched]
        self._hooks += [optimizer.register_step_post_hook(self._after_optimizer_step) for optimizer in watched]

    def mark(self) -> None:
        """Record the parameters at a step boundary, after Atoll has written its updates."""
        self._at_boundary = _sample_all(self._parameters.values())
        self._before_step = self._after_step = self._at_boundary
        self._optimizer_steps = 0

    def are_in_model(self) -> bool:
        """Return whether nothing but one step of the optimizers has changed the parameters since `mark`."""
        self._tensors.refresh()
        try:
            present = _sample_all(map(self._tensors.tensor, self._parameters)).cpu()
        except KeyError, RuntimeError:  # The script has taken its model apart, or freed its memory.
            return False
        if _are_equal(present, self._at_boundary):
            return True
        return _are_equal(self._before_step, self._at_boundary) and _are_equal(present, self._after_step)

    def close(self) -> None:
        """Stop watching the optimizers."""
        for hook in self._hooks:
            hook.remove()

    def _before_optimizer_step(self, *_: object) -> None:
        if _is_eager() and self._optimizer_steps == 0:
            self._before_step = _sample_all(self._parameters.values())

    def _after_optimizer_step(self, *_: object) -> None:
        if _is_eager() and self._optimizer_steps < self._optimizer_count:
            self._optimizer_steps += 1
            self._after_step = _sample_all(self._parameters.values())


def _choose_parameters(tensors: HeldBlocks) -> dict[str, Tensor]:
    """Return up to TENSORS trainable parameters of one device, spread from the model's first to its last."""
    tensors.refresh()
    parameters = {name: tensors.tensor(name) for name in tensors}
    names = [name for name, tensor in parameters.items() if is_trained(tensor) and _values_of(tensor).numel()]
    with_masters = [name for name in names if zero.has_master(parameters[name])]
    names = with_masters or names  # Other ranks may still be sending the values of the remaining ones.
    if not names:
        return {}
    device = _values_of(parameters[names[0]]).device
    names = [name for name in names if _values_of(parameters[name]).device == device]
    chosen = [names[index * (len(names) - 1) // (TENSORS - 1)] for index in range(TENSORS)]
    return {name: parameters[name] for name in chosen}


def _values_of(parameter: Any) -> Tensor:
    """Return a parameter's values on this rank, without fetching anything that is offloaded."""
    shard = shard_of(parameter)
    if shard is not None and shard.master is not None:
        return shard.master
    return local_of(parameter.ds_tensor if zero.is_partitioned(parameter) else parameter)


def _sample_all(parameters: Iterable[Tensor]) -> Tensor:
    samples = [sample(_values_of(parameter), VALUES) for parameter in parameters]
    return torch.cat(samples) if samples else torch.empty(0, device="cpu", dtype=torch.float32)


def _are_equal(first: Tensor, second: Tensor) -> bool:
    """Compare two samples. One with a NaN equals nothing."""
    return bool(torch.equal(first.cpu(), second.cpu()))


def _is_eager() -> bool:
    return not torch.compiler.is_compiling() and not is_capturing()
