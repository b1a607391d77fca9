"""Ways in which a site can be wrong although it keeps training."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from benchmarks.speedup.tasks import Batch

FAULTS = {
    "noise": "sends noise of a normal norm",
    "reversed": "sends its delta reversed",
    "labels": "has shuffled labels",
    "tokenizer": "has another tokenizer",
    "rate": "has five times the learning rate",
    "device": "computes wrong gradients from a quarter of the run on",
    "repaired": "computes wrong gradients in the second quarter of the run",
}
LR_FACTOR = 5


class Fault:
    """One of FAULTS, or none if `kind` is empty."""

    def __init__(self, kind: str, seed: int) -> None:
        self._kind = kind
        self._random = torch.Generator().manual_seed(seed)
        self._tokens = torch.randperm(256, generator=self._random)
        self.lr_factor = LR_FACTOR if kind == "rate" else 1

    def _shuffled(self, values: Tensor) -> Tensor:
        return values.flatten()[torch.randperm(values.numel(), generator=self._random)].view_as(values)

    def batch(self, inputs: Tensor, targets: Tensor) -> Batch:
        """Return a batch as the site reads it."""
        if self._kind == "tokenizer":
            return self._tokens[inputs], self._tokens[targets]
        return inputs, self._shuffled(targets) if self._kind == "labels" else targets

    def spoil_gradients(self, model: nn.Module, progress: float) -> None:
        """Mix up the values of each gradient while the device is bad."""
        if (self._kind == "device" and progress >= 0.25) or (self._kind == "repaired" and 0.25 <= progress < 0.5):
            for parameter in model.parameters():
                if parameter.grad is not None:
                    parameter.grad = self._shuffled(parameter.grad)

    def upload(self, payload: Tensor) -> Tensor:
        """Return the bytes that the site sends for a delta in bf16."""
        delta = payload.view(torch.bfloat16)
        if self._kind == "noise":
            delta = delta * (2 * torch.randint(2, delta.shape, generator=self._random) - 1)
        return (-delta if self._kind == "reversed" else delta).view(torch.uint8)
