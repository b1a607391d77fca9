"""Copies one rank's blocks between its model and the agent's shared memory."""

from __future__ import annotations

from functools import partial
from typing import Protocol

import numpy as np

from atoll.learner.action_executor import DONE, Event, PendingCopy
from atoll.learner.backend import ModelBackend
from atoll.learner.machine.events import CopyOut
from atoll.learner.model_fragments import FastCopies, LocalBuffers, ModelFragments
from atoll.learner.pytorch.ranks.blocks import Share
from atoll.tensors.layout import Fragment


class BlockMemory(Protocol):
    """Holds the payloads of whole fragments: `Blocks` on this machine, `RemoteBlocks` on another."""

    def put(self, fragment: int, own: np.ndarray, captured: PendingCopy, copy: str = "") -> PendingCopy:
        """Store what a capture produces in the upload buffer, or in the copy buffer if `copy` names its format."""

    def get(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray, after: Event | None) -> Event | None:
        """Fetch this rank's part of an update into `own`. Returns an event after which it is complete; None: it is
        complete.

        If `inbox` is None, fetch the sent contribution instead. Calls are carried out in order.
        """


class BlockFragments(ModelFragments):
    """The fragments of a rank, which moves only its own blocks."""

    def __init__(
        self, backend: ModelBackend, share: Share, payload: str, memory: BlockMemory, fast: FastCopies | None
    ) -> None:
        self._own_buffers = LocalBuffers(share.own, payload, fast)
        super().__init__(backend, share.own, payload, self._own_buffers, fast)
        self._share = share
        self._memory = memory
        self._inbox_read: dict[int, Event | None] = {}

    def revert(self, fragment: int) -> None:
        if self._holds(fragment):
            super().revert(fragment)

    def _holds(self, fragment: int) -> bool:
        """Whether this rank has any of its values. Other ranks may hold all of them."""
        return bool(self._layout.fragments[fragment].tensors)

    def begin_capture(self, fragment: int) -> PendingCopy:
        """Start a capture, and then copy this rank's blocks into the common upload buffer."""
        captured = super().begin_capture(fragment) if self._holds(fragment) else DONE
        if not self._share.uploads(fragment):
            return captured
        return self._memory.put(fragment, self._upload(fragment), captured)

    def _seed(self, fragment: Fragment, *, check: bool) -> None:
        if self._share.uploads(fragment.index):
            super()._seed(fragment, check=check)
            self._memory.put(fragment.index, self._upload(fragment.index), DONE).finish()

    def copy_out(self, action: CopyOut) -> None:
        """Write this rank's blocks into the common copy buffer."""
        if self._share.uploads(action.fragment):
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
        if subtract_sent and self.fetches_sent.get(fragment):
            self._memory.get(fragment, None, self._payload, self._upload(fragment), None)
        fetched = self._memory.get(fragment, inbox, payload, own, self._inbox_read.get(inbox))
        if exact:
            return PendingCopy(fetched, lambda: self._end_exact(fragment, inbox, begin()))
        if fetched is None:
            return self._begun(inbox, begin())
        return PendingCopy(fetched, lambda: self._begun(inbox, begin()).end())

    def _end_exact(self, fragment: int, inbox: int, copy: PendingCopy) -> None:
        """Apply one of the run's last updates, whose anchor takes twice the memory, and make room for it."""
        copy.end()
        self._own_buffers.free(fragment, inbox)
        self.fetches_sent[fragment] = True

    def _begun(self, inbox: int, copy: PendingCopy) -> PendingCopy:
        self._inbox_read[inbox] = copy.event
        return copy
