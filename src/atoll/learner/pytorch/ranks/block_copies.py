"""Copies one rank's blocks between its model and the agent's shared memory."""

from __future__ import annotations

from functools import partial
from typing import Protocol

import numpy as np

from atoll.learner.action_executor import DONE, Event, PendingCopy
from atoll.learner.backend import ModelBackend
from atoll.learner.machine.events import CopyOut
from atoll.learner.model_fragments import Buffers, FastCopies, LocalBuffers, ModelFragments
from atoll.learner.pytorch.ranks.blocks import Blocks, Share
from atoll.protocol.config import RunConfig


class BlockMemory(Protocol):
    """Holds the payloads of whole fragments: `Blocks` on this machine, `RemoteBlocks` on another."""

    def put(self, fragment: int, own: np.ndarray, captured: PendingCopy, copy: str = "") -> PendingCopy:
        """Store what a capture produces in the upload buffer, or in the copy buffer if `copy` names its format."""

    def get(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray, after: Event | None) -> Event | None:
        """Fetch this rank's part of an update into `own`. Returns an event after which it is complete; None: it is
        complete.

        If `inbox` is None, fetch the sent contribution instead. Calls are carried out in order.
        """


class Replica(ModelFragments):
    """A rank with the same values as the leader. The leader uploads them, and this rank reads what was sent from
    there."""

    def begin_capture(self, fragment: int) -> PendingCopy:
        """Do nothing: the leader captures."""
        return DONE

    def capture_seed(self, *, check: bool = True) -> None:
        """Do nothing: the leader captures."""

    def copy_out(self, action: CopyOut) -> None:
        """Do nothing: the leader copies."""


class BlockFragments(ModelFragments):
    """A rank that holds a block of each tensor, and moves only that."""

    def __init__(
        self, backend: ModelBackend, share: Share, config: RunConfig, memory: BlockMemory, fast: FastCopies | None
    ) -> None:
        payload = config.payload
        super().__init__(backend, share.own, payload, LocalBuffers(share.own, payload, fast), fast)
        self._memory = memory
        self._inbox_read: dict[int, Event | None] = {}

    def revert(self, fragment: int) -> None:
        if self._holds(fragment):
            super().revert(fragment)

    def _holds(self, fragment: int) -> bool:
        """Whether this rank has any of its values. A fragment may consist of rows that other ranks hold."""
        return bool(self._layout.fragments[fragment].tensors)

    def begin_capture(self, fragment: int) -> PendingCopy:
        """Start a capture, and then copy this rank's blocks into the common upload buffer."""
        if not self._holds(fragment):
            return DONE
        return self._memory.put(fragment, self._upload(fragment), super().begin_capture(fragment))

    def capture_seed(self, *, check: bool = True) -> None:
        """Write version 0."""
        super().capture_seed(check=check)
        for fragment in filter(self._holds, range(len(self._layout.fragments))):
            self._memory.put(fragment, self._upload(fragment), DONE).finish()

    def copy_out(self, action: CopyOut) -> None:
        """Write this rank's blocks into the common copy buffer."""
        if self._holds(action.fragment):
            self._memory.put(action.fragment, self._encode(action), DONE, action.payload).finish()

    def begin_apply(
        self, fragment: int, inbox: int, how: str, *, subtract_sent: bool, exact: bool = False
    ) -> PendingCopy:
        """Apply an update once this rank's blocks of it have arrived."""
        if not self._holds(fragment):
            return DONE
        begin = partial(super().begin_apply, fragment, inbox, how, subtract_sent=subtract_sent, exact=exact)
        payload = "fp32" if exact else self._payload
        own = self._inbox(fragment, inbox, payload)
        if subtract_sent and self.quantized.get(fragment):
            self._memory.get(fragment, None, self._payload, self._upload(fragment), None)
        fetched = self._memory.get(fragment, inbox, payload, own, self._inbox_read.get(inbox))
        if fetched is None:
            return self._begun(inbox, begin())
        return PendingCopy(fetched, lambda: self._begun(inbox, begin()).end())

    def _begun(self, inbox: int, copy: PendingCopy) -> PendingCopy:
        self._inbox_read[inbox] = copy.event
        return copy


def fragments_of(
    backend: ModelBackend, share: Share, config: RunConfig, buffers: Buffers, fast: FastCopies | None, *, leads: bool
) -> ModelFragments:
    """Return the fragments of a rank on the leader's machine."""
    if not share.is_all:
        return BlockFragments(backend, share, config, Blocks(share, config.payload, buffers), fast)
    return (ModelFragments if leads else Replica)(backend, share.whole, config.payload, buffers, fast)
