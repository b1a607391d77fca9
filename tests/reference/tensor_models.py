"""Real tensors for the simulator."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import replace
from math import hypot
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from atoll.learner.model_fragments import LocalBuffers, ModelFragments
from atoll.learner.pytorch.backend import TorchBackend
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Announce
from atoll.protocol.quantized import encode_range
from atoll.syncer.machine.events import ContributionArrived, Estimate, Merge
from atoll.syncer.shard.arrivals import inspect_range, sketch_of, tensor_norms
from atoll.tensors.bits import PLAIN
from atoll.tensors.codec import encode_fragment, refill
from atoll.tensors.flatten import flatten_values
from atoll.tensors.hashing import digest_text
from atoll.tensors.layout import Layout
from atoll.tensors.merge_weights import normalised
from atoll.tensors.ranges import Grid, grids
from tests.reference.codec import decode, encode
from tests.reference.merge import average, merge_fragment
from tests.reference.outer import nesterov


class Wire:
    """Quantizes payloads with the real codec, and counts their bytes."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.sent_bytes = self.sent_values = 0

    def send(self, fragment: int, payload: memoryview, base: memoryview | None, bits: int) -> None:
        """Replace `payload` with what its receiver gets."""
        grid = Grid(self._layout.fragments[fragment], "bf16")
        self.sent_values += self._layout.fragment_sizes[fragment]
        if bits == PLAIN:
            self.sent_bytes += len(payload)
            return
        for index, found in enumerate(grid.ranges):
            at = grid.bytes_of(index)
            coded = encode_range(payload[at], None if base is None else base[at], found, bits)
            assert coded is not None, "the training diverged"
            code, payload[at] = coded
            self.sent_bytes += len(code)

    @property
    def bits(self) -> float:
        """Mean bits per parameter so far."""
        return round(8 * self.sent_bytes / max(1, self.sent_values), 2)


class ModelBody(ABC):
    """One learner's model (simulator.fake_models.SimulatedModel), with a real learner's fragments. What a step
    does is the subclass's."""

    def __init__(self, model: nn.Module, layout: Layout, payload: str) -> None:
        self.model = model
        self._layout, self._payload = layout, payload
        self.wire = Wire(layout)
        self._heap = LocalBuffers(layout, payload)
        self._fragments = ModelFragments(TorchBackend(model), layout, payload, self._heap)

    @abstractmethod
    def step(self, tokens: int) -> None:
        """One inner step."""

    def flat(self, fragment: int) -> Tensor:
        """Theta of a fragment, fp32 [P]."""
        return torch.from_numpy(self._fragments.theta(fragment))

    def anchor(self, fragment: int) -> Tensor:
        """The version that it follows, fp32 [P]."""
        return torch.from_numpy(self._fragments.anchor(fragment))

    def _uploaded(self, fragment: int) -> Tensor:
        return torch.frombuffer(self._heap.upload(fragment), dtype=torch.uint8).clone()

    def capture(self, announce: Announce) -> Tensor:
        """theta - A of a fragment, encoded."""
        self._fragments.capture(announce.fragment)
        self.wire.send(announce.fragment, self._heap.upload(announce.fragment), None, announce.bits)
        return self._uploaded(announce.fragment)

    def subtract(self, fragment: int, whole: Tensor, sent: Tensor) -> Tensor:
        """What a later capture adds to an earlier one, encoded."""
        rest = sent.clone()
        refill(rest.numpy(), whole.numpy(), self._layout.fragments[fragment], self._payload, subtract=True)
        return rest

    def capture_seed(self) -> list[Tensor]:
        """Version 0 of every fragment, encoded."""
        self._fragments.capture_seed()
        return [self._uploaded(fragment.index) for fragment in self._layout.fragments]

    def copy_anchor(self, fragment: int) -> Tensor:
        """The version that it follows, encoded."""
        whole = self._layout.fragments[fragment]
        return torch.from_numpy(encode_fragment(self._fragments.anchor(fragment), whole, self._payload))

    def apply(self, fragment: int, payload: Tensor, how: str, *, subtract_sent: bool) -> None:
        """Take an update: adopt | overwrite | rebase | damped."""
        torch.frombuffer(self._heap.inbox(0, len(payload)), dtype=torch.uint8).copy_(payload)
        self._fragments.apply(fragment, 0, how, subtract_sent=subtract_sent)

    def revert(self, fragment: int) -> None:
        """Back to the anchor."""
        self._fragments.revert(fragment)

    def check(self, fragment: int, tokens: int, *, over: bool) -> None:
        """The books are checked with stand-ins; a tensor does not tell its tokens."""
        assert fragment in self._fragments.anchored or not tokens, (
            f"fragment {fragment} was trained without first parameters"
        )

    def check_end(self) -> None:
        """AssertionError where theta is not exactly the final version."""
        for fragment in self._fragments.anchored:
            assert torch.equal(self.flat(fragment), self.anchor(fragment)), (
                f"fragment {fragment} is not the final version"
            )


class State(NamedTuple):
    """One version of a fragment."""

    theta: Tensor
    momentum: Tensor
    payload: Tensor


class TensorMerger:
    """The syncer's tensors (simulator.fake_models.Merger), with the functions that the real syncer uses."""

    def __init__(self, config: RunConfig, layout: Layout) -> None:
        self._config = config
        self._layout = layout
        self._grids = grids(layout.fragments, config.payload)
        self.wire = Wire(layout)
        """Counts the quantized updates."""

    def state_of(self, fragment: int, payload: Tensor, loaded: State | None, how: Estimate) -> State:
        """Version 0 of a fragment, or one that was recovered."""
        theta = self._decode(payload, fragment)
        if loaded is None:
            return State(theta, torch.zeros_like(theta), payload)
        size = self._layout.fragments[fragment].parameters.size
        return State(theta, how.kept * loaded.momentum[:size] + how.moved * (loaded.theta - theta)[:size], payload)

    def _decode(self, data: Tensor, fragment: int) -> Tensor:
        """Return parameters and buffers as fp32 [P]. Buffers travel in fp32 (R29)."""
        whole = self._layout.fragments[fragment]
        cut = whole.parameters.payload_bytes(self._config.payload)
        parameters = decode(data[:cut], self._config.payload, whole.parameters.size)
        return torch.cat([parameters, data[cut:].clone().view(torch.float32)])

    def measured(self, found: ContributionArrived, payload: Tensor) -> ContributionArrived:
        """Return the check of a contribution with its real norm and sketch."""
        grid, values = self._grids[found.id.fragment], payload.numpy()
        inspected = [inspect_range(values, grid, index, self._config.payload) for index in range(len(grid))]
        return replace(found, norm=hypot(*tensor_norms(grid.ranges, inspected)), sketch=sketch_of(inspected))

    def merge(self, action: Merge, state: State, payloads: list[Tensor]) -> State:
        """Merge the parameters and take the outer step; average the buffers."""
        config, fragment, rates, bits = self._config, action.fragment, action.rates, action.bits
        parameters, weights = self._layout.fragments[fragment].parameters, [each.weight for each in action.inputs]
        size, sent = parameters.size, [self._decode(payload, fragment) for payload in payloads]
        deltas = [values[:size] * -each.shrink for values, each in zip(sent, action.inputs, strict=True)]
        delta = merge_fragment(
            deltas, weights, parameters, config.merge, scale=rates.scale, embedding_gain=rates.embedding_gain
        )
        if config.merge == "flatten":
            self._flatten(fragment, delta.numpy(), state)
        theta, momentum = nesterov(state.theta[:size], state.momentum[:size], delta, lr=rates.lr, mu=rates.momentum)
        buffers = average([each[size:] for each in sent], normalised(weights))
        update = torch.cat([encode(theta, self._config.payload), buffers.view(torch.uint8)])
        if bits != PLAIN:
            self.wire.send(fragment, update.numpy().data, state.payload.numpy().data, bits)
        return State(torch.cat([theta, buffers]), momentum, update)

    def _flatten(self, fragment: int, delta: np.ndarray, state: State) -> None:
        offsets, config = self._layout.fragments[fragment].offsets(), self._config
        for found in self._grids[fragment].ranges:
            for index, start, stop in found.segments:
                tensor, first, _ = offsets[index]
                before = state.theta.numpy()[start:stop], state.momentum.numpy()[start:stop]
                flatten_values(
                    delta[start:stop], *before, tensor, start - first, config.band_rows, config.flatten_power
                )

    def payload(self, state: State) -> Tensor:
        """Return the values that learners receive."""
        return state.payload

    def hash(self, state: State) -> str:
        """Return the hash of the payload."""
        return digest_text(state.payload.numpy().data)
