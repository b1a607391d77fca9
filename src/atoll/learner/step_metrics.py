"""Collects the script's own metrics without synchronizing the GPU."""

from __future__ import annotations

import logging
import math
from typing import Any

from torch import Tensor

from atoll.errors import ConfigError
from atoll.learner.pytorch.checks.arguments import checked_metrics
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.protocol.messages import Metrics

_log = logging.getLogger("atoll")


class StepMetrics:
    """Newest value of each metric since the last report. Values on a GPU may be reported one report later."""

    def __init__(self) -> None:
        self._names = set[str]()
        self._warned = False
        self._newest: dict[str, float | Tensor] = {}
        self._readings: dict[str, AsyncHostCopy] = {}

    def check(self, metrics: Any, *, first: bool) -> dict[str, float | Tensor]:
        """Return the metrics of a step, see `checked_metrics`.

        first: nothing is trained yet, so wrong ones raise ConfigError. Later they must not end training: those of the
        step are left out, with a warning for the first.
        """
        try:
            return checked_metrics(metrics, self._names)
        except ConfigError as error:
            if first:
                raise
            if not self._warned:
                _log.warning("%s; the metrics of such steps are left out", error)
            self._warned = True
            return {}

    def add(self, metrics: dict[str, float | Tensor]) -> None:
        """Record the metrics of one step. Copies tensors, because the script may overwrite them."""
        for name, value in metrics.items():
            if isinstance(value, Tensor):
                value = float(value.item()) if value.device.type == "cpu" else value.detach().clone()
            self._newest[name] = value

    def read(self) -> Metrics:
        """Return the finite values on the CPU, and start to copy the others. Never waits for CUDA."""
        known = self._received()
        for name in [name for name in self._newest if name not in self._readings]:
            value = self._newest.pop(name)
            if isinstance(value, Tensor):
                self._readings[name] = AsyncHostCopy(value)
            else:
                known[name] = value
        known |= self._received()
        return tuple((name, value) for name, value in known.items() if math.isfinite(value))

    def _received(self) -> dict[str, float]:
        ended = [name for name, reading in self._readings.items() if reading.known]
        return {name: float(self._readings.pop(name).get().item()) for name in ended}
