"""Sums tokens * loss without synchronizing the GPU."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from atoll.learner.pytorch.gpu.streams import AsyncHostCopy


class LossSum:
    """Reads a CPU loss at once. Losses on an accelerator are summed there and read asynchronously, so `value` is one
    reading old until `settle`."""

    def __init__(self) -> None:
        self.value = 0.0
        self._sum: Tensor | None = None
        self._reading: AsyncHostCopy | None = None
        self._cpu = 0.0
        self._device_value = 0.0

    def add(self, tokens: int, loss: float | Tensor | None) -> bool:
        """Add one step. Returns False if the loss is known not to be finite."""
        if loss is None:
            return True
        if isinstance(loss, Tensor):
            if loss.device.type != "cpu":
                self._add_device(tokens, loss)
                return math.isfinite(self._device_value)
            loss = loss.item()
        if not math.isfinite(loss):
            return False
        self._cpu += tokens * float(loss)
        self.value = self._cpu + self._device_value
        return True

    def _add_device(self, tokens: int, loss: Tensor) -> None:
        if self._sum is None:
            self._sum = torch.zeros((), dtype=torch.float64, device=loss.device)
        self._sum += loss.detach().to(torch.float64).reshape(()) * tokens

    def read(self) -> float:
        """Return the newest known sum and start the next reading. Never waits for CUDA."""
        if self._sum is not None:
            self._receive()
            if self._reading is None:
                self._reading = AsyncHostCopy(self._sum)
                self._receive()
        return self.value

    def _receive(self) -> None:
        if self._reading is not None and self._reading.known:
            self._know(self._reading.get().item())
            self._reading = None

    def settle(self) -> float:
        """Return the sum of all steps so far. Waits for the accelerator."""
        if self._sum is not None:
            self._know(float(self._sum.item()))
        return self.value

    def _know(self, device_value: float) -> None:
        self._device_value = device_value
        if math.isfinite(device_value):
            self.value = self._cpu + device_value
