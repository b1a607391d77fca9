"""Connects one rank's part of a torch model to a session."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from atoll.learner.action_executor import PendingCopy
from atoll.learner.machine.events import ApplyUpdate, ModelAction
from atoll.learner.model_fragments import ModelFragments
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.checks.diagnostics import Diagnostics
from atoll.learner.pytorch.copy_path import choose_copies
from atoll.learner.pytorch.names import set_constants
from atoll.learner.pytorch.ranks.block_copies import BlockFragments, fragments_of
from atoll.learner.pytorch.ranks.blocks import Share
from atoll.learner.pytorch.ranks.remote_ranks import RemoteBlocks
from atoll.protocol.config import RunConfig
from atoll.protocol.shared_memory import SharedMemory


class LocalModel:
    """The model in this process, with its copies and diagnostics. Both exist once `attach` was called."""

    fragments: ModelFragments
    diagnostics: Diagnostics

    def __init__(self, backend: TorchBackend, optimizers: Sequence[Any], gpu_buffer_bytes: int | None) -> None:
        self.backend = backend
        self.optimizers = optimizers
        self._gpu_buffer_bytes = gpu_buffer_bytes

    def attach(
        self,
        share: Share,
        settings: RunConfig,
        memory: SharedMemory | RemoteBlocks,
        constants: Mapping[str, bytes],
        *,
        leads: bool,
    ) -> None:
        """Choose the copy path, and write the run's integer tensors. memory: where the agent's buffers are."""
        backend = self.backend
        # A rank with only some blocks copies them through buffers of its own, so its GPU never touches the agent's.
        direct = memory if isinstance(memory, SharedMemory) and share.is_all else None
        backend.gpu_copies = fast = choose_copies(backend, share.own, settings.payload, direct, self._gpu_buffer_bytes)
        if isinstance(memory, RemoteBlocks):
            self.fragments = BlockFragments(backend, share, settings, memory, fast)
        else:
            self.fragments = fragments_of(backend, share, settings, memory, fast, leads=leads)
        set_constants(backend.tensors, constants)
        self.diagnostics = Diagnostics(backend, share.whole, self.optimizers, leads=leads)

    def begin(self, action: ModelAction) -> PendingCopy:
        """Start an action. Reshards on every rank, even one with nothing to copy, or FSDP2 would deadlock."""
        self.backend.tensors.refresh()
        copy = self.fragments.begin(action)

        def end() -> None:
            self.backend.tensors.refresh()
            if isinstance(action, ApplyUpdate):
                self.diagnostics.watch_update(action.fragment, copy.end)
            else:
                copy.end()

        return PendingCopy(copy.event, end)
