"""Simulates the share of time spent computing at a given link rate.

A step consists of a forward pass through the layers and a backward pass. A layer is sent when its backward pass is
done, one layer after another, and must arrive before that layer's forward pass in a later step: the next one, or with
overlap the one after. This follows the simulator of Streaming DiLoCo (2501.18512), as far as it is published.

Rates are arrays, so that one simulation covers all of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from atoll.errors import ConfigError

Array = np.ndarray[Any, Any]
FORWARD = 1 / 3
"""The forward pass's share of a step."""
BITS = 16
"""Default number of bits per value on the wire."""
INTERVAL = 100
"""H in the published table."""
FRAGMENT_LAYERS = 3
GRID = np.logspace(-1, 3, 50)
"""Link rates in Gbit/s; they include the published values."""
STEP_OF_GRID = float(np.log(GRID[1] / GRID[0]))


@dataclass(frozen=True, kw_only=True)
class Network:
    """Properties of the trained model that determine its traffic."""

    parameters: float
    layers: int
    step_s: float

    def __post_init__(self) -> None:
        if self.parameters <= 0 or self.step_s <= 0:
            raise ConfigError(f"parameters={self.parameters:g} and step={self.step_s:g} s must be above 0")
        if not 1 <= self.layers <= 10_000:
            raise ConfigError(f"layers={self.layers} must be between 1 and 10000")


@dataclass(frozen=True, kw_only=True)
class Method:
    """A training method's schedule and precision of transfers."""

    interval: int
    """Steps between two transfers of a layer."""
    fragments: int = 1
    overlap: int = 0
    """Additional steps that a transfer may take."""
    bits: float = BITS


def methods(layers: int) -> dict[str, Method]:
    """Return the rows of the published table for a model with this many layers."""
    fragments = max(1, layers // FRAGMENT_LAYERS)
    return {
        "data-parallel": Method(interval=1),
        "diloco": Method(interval=INTERVAL),
        "streaming": Method(interval=INTERVAL, fragments=fragments),
        "streaming+overlap": Method(interval=INTERVAL, fragments=fragments, overlap=1),
        "streaming+overlap+4bit": Method(interval=INTERVAL, fragments=fragments, overlap=1, bits=4),
    }


def utilization(network: Network, method: Method, gbit_per_s: Array) -> Array:
    """Return the long-run share of time spent computing, for each link rate."""
    layers = network.layers
    rates = np.asarray(gbit_per_s, float) * 1e9
    forward_s = network.step_s * FORWARD / layers
    backward_s = network.step_s * (1 - FORWARD) / layers
    layer_s = network.parameters * method.bits / layers / rates
    schedule = _send_schedule(layers, method)
    now_s, free_s, began_s = (np.zeros_like(rates) for _ in range(3))
    due: dict[int, dict[int, Array]] = {}
    rounds = max(2, -(-8 // method.interval))
    for step in range(rounds * method.interval):
        if step == (rounds - 1) * method.interval:
            began_s = now_s
        for layer, arrival_s in due.pop(step, {}).items():
            now_s = np.maximum(now_s, arrival_s - layer * forward_s)
        now_s = now_s + layers * forward_s
        for layer in schedule.get(step % method.interval, ()):
            free_s = np.maximum(free_s, now_s + (layers - layer) * backward_s) + layer_s
            due.setdefault(step + 1 + method.overlap, {})[layer] = free_s
        now_s = now_s + layers * backward_s
    share: Array = method.interval * network.step_s / (now_s - began_s)
    return share


def _send_schedule(layers: int, method: Method) -> dict[int, list[int]]:
    """Return for each step of an interval the layers to send after it, last layer first, as in the backward pass."""
    schedule: dict[int, list[int]] = {}
    for layer in reversed(range(layers)):
        fragment = layer % method.fragments
        schedule.setdefault(fragment * method.interval // method.fragments, []).append(layer)
    return schedule


def needed(network: Network, method: Method, shares: Sequence[float]) -> list[float]:
    """Return the smallest rate of GRID in Gbit/s that reaches each share of computing time; infinite if none does."""
    reached = utilization(network, method, GRID)
    return [float(GRID[np.argmax(reached >= share)]) if reached.max() >= share else float("inf") for share in shares]


def steady_gbit_per_s(network: Network, interval: int, bits: float = BITS) -> float:
    """Return the rate in Gbit/s that `decoupled` uses steadily in each direction: the model once per `interval` steps.

    Its learners never wait for the link. A link with a fraction of this rate delivers at most that fraction of the
    contributions in time.
    """
    return network.parameters * bits / (interval * network.step_s) / 1e9
