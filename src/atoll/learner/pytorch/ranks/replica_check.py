"""Detects replicas that drift apart because their gradients are not averaged."""

from __future__ import annotations

import zlib

from torch import nn

from atoll.learner.machine.events import Capture, ModelAction
from atoll.learner.pytorch.checks.diagnostics import Guarded
from atoll.learner.pytorch.checks.model_monitor import FragmentSamples
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.tensors.layout import Layout


class ReplicaCheck:
    """Samples the model at a capture, and reads the sample in a later step, when that no longer waits for the GPU."""

    def __init__(self, model: nn.Module, layout: Layout) -> None:
        self._samples = Guarded("diverging ranks", lambda: FragmentSamples(model, layout))
        self._previous: AsyncHostCopy | None = None
        self._step = -1

    def checksum(self, action: ModelAction) -> int | None:
        """Return a checksum that is equal on ranks with equal values, or None if there is nothing to compare."""
        if not isinstance(action, Capture) or action.announce.own_step == self._step:
            return None
        fragment, self._step, previous = action.announce.fragment, action.announce.own_step, self._previous
        self._previous = self._samples(lambda each: None if each.is_sharded(fragment) else each.take(fragment))
        return None if previous is None else zlib.crc32(previous.get().numpy().tobytes())
