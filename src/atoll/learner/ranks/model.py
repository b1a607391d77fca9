"""What a framework provides, so that several of its processes can be one learner."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import numpy as np

from atoll.learner.arguments import OptimizerTraits
from atoll.learner.backend import ModelBackend
from atoll.learner.exchange.action_executor import PendingConstants, PendingCopy
from atoll.learner.machine.events import ModelAction
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.remote_ranks import RemoteBlocks
from atoll.learner.ranks.shared_buffers import ReplicaLinks
from atoll.learner.ranks.union import Holding
from atoll.protocol.config import RunConfig
from atoll.protocol.plan import Plan
from atoll.protocol.site_link.shared_memory import SharedMemory

PendingSamples = Callable[[], list[np.ndarray]]
"""Waits, on any thread, for values that may still be on their way from a device. Returns one fp32 array per block."""


class RankModel(Protocol):
    """One rank's part of a model. Calls come from the training thread at a step boundary, unless noted otherwise."""

    holding: Holding
    """The blocks that this rank holds."""
    share: Share
    """The share that was passed to `attach`."""
    traits: OptimizerTraits

    @property
    def backend(self) -> ModelBackend:
        """Reads and writes this rank's blocks by their keys."""

    def attach(
        self,
        share: Share,
        settings: RunConfig,
        plan: Plan,
        memory: SharedMemory | RemoteBlocks | None,
        constants: Mapping[str, bytes],
        *,
        leads: bool,
        replicas: ReplicaLinks | None,
    ) -> None:
        """Prepare the copies between the model and the agent's `memory`, and write the run's integer tensors.

        `replicas` links this rank to those on its machine. A secondary on another machine has no `memory`.
        """

    def begin(self, action: ModelAction) -> PendingCopy:
        """Start an action. All ranks start the same ones in the same order, so it may include collectives.

        An update begins on any thread and at any time, so only its end may access the model.
        """

    def read_constants(self) -> PendingConstants:
        """Start reading the integer tensors that this rank has changed."""

    def sample(self, keys: Sequence[str], count: int) -> PendingSamples:
        """Start copying up to `count` values of each of these blocks, always from the same positions."""
