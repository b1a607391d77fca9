"""Copies one rank's blocks between its model and the agent's shared memory."""

from __future__ import annotations

from functools import partial
from typing import Protocol

from torch import Tensor, nn

from atoll.learner.model_fragments import Allocate, Buffers, ModelFragments, allocate_for
from atoll.learner.pending_copies import DONE, PendingCopy
from atoll.learner.pytorch.gpu.fragment_copies import GpuCopies
from atoll.learner.pytorch.gpu.streams import Event
from atoll.learner.pytorch.ranks.blocks import Blocks, Share
from atoll.protocol.config import RunConfig
from atoll.tensors.layout import Layout


class BlockMemory(Protocol):
    """Holds the payloads of whole fragments: `Blocks` on this machine, `RemoteBlocks` on another."""

    def put(self, fragment: int, own: Tensor, captured: PendingCopy) -> PendingCopy:
        """Store what a capture produces."""

    def get(self, fragment: int, staging: int | None, payload: str, own: Tensor, after: Event | None) -> Event | None:
        """Fetch this rank's part of an update into `own`. Returns a mark after which it is complete; None: it is
        complete.

        staging None: fetch what was sent. Calls are carried out in order.
        """


class Replica(ModelFragments):
    """A rank with the same values as the leader. The leader uploads them, and this rank reads what was sent from
    there."""

    def begin_capture(self, fragment: int) -> PendingCopy:
        """Do nothing: the leader captures."""
        return DONE

    def capture_seed(self, *, anchors: bool, check: bool = True) -> tuple[int, ...]:
        """Do nothing: the leader captures."""
        return ()


class OwnBuffers:
    """Buffers for the blocks of one rank, in its own memory."""

    def __init__(self, layout: Layout, payload: str, allocate: Allocate) -> None:
        self._upload_bytes = layout.payload_sizes(payload)
        self._staging_bytes = max(layout.payload_sizes("fp32"))
        self._allocate = allocate
        self._uploads: dict[int, Tensor] = {}
        self._staging: dict[int, Tensor] = {}

    def upload(self, fragment: int) -> memoryview:
        """Return the buffer for what this rank sends of a fragment."""
        if fragment not in self._uploads:
            self._uploads[fragment] = self._allocate(self._upload_bytes[fragment])
        return memoryview(self._uploads[fragment].numpy())

    def staging(self, staging: int, size_bytes: int) -> memoryview:
        """Return the buffer for this rank's part of a staged update."""
        if staging not in self._staging:
            self._staging[staging] = self._allocate(self._staging_bytes)
        return memoryview(self._staging[staging].numpy())[:size_bytes]


class BlockFragments(ModelFragments):
    """A rank that holds a block of each tensor, and moves only that."""

    def __init__(
        self, model: nn.Module, share: Share, config: RunConfig, memory: BlockMemory, passes: GpuCopies | None
    ) -> None:
        payload = config.payload
        super().__init__(model, share.own, payload, OwnBuffers(share.own, payload, allocate_for(passes)), passes)
        self._share = share
        self._memory = memory
        self._read: dict[int, Event | None] = {}

    @property
    def sizes(self) -> tuple[int, ...]:
        """Number of trained values per fragment, over all ranks."""
        return self._share.whole.fragment_sizes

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

    def capture_seed(self, *, anchors: bool, check: bool = True) -> tuple[int, ...]:
        """Write version 0 or the anchors. Returns the sizes of the whole fragments in bytes."""
        super().capture_seed(anchors=anchors, check=check)
        for fragment in filter(self._holds, range(len(self._layout.fragments))):
            self._memory.put(fragment, self._upload(fragment), DONE).finish()
        return self._share.whole.payload_sizes(self._payload)

    def begin_apply(
        self, fragment: int, staging: int, how: str, *, subtract_sent: bool, exact: bool = False
    ) -> PendingCopy:
        """Apply an update once this rank's blocks of it have arrived."""
        if not self._holds(fragment):
            return DONE
        begin = partial(super().begin_apply, fragment, staging, how, subtract_sent=subtract_sent, exact=exact)
        payload = "fp32" if exact else self._payload
        own = self._staging(fragment, staging, payload)
        if subtract_sent and self.quantized.get(fragment):
            self._memory.get(fragment, None, self._payload, self._upload(fragment), None)
        fetched = self._memory.get(fragment, staging, payload, own, self._read.get(staging))
        if fetched is None:
            return self._begun(staging, begin())
        return PendingCopy(fetched, lambda: self._begun(staging, begin()).end())

    def _begun(self, staging: int, copy: PendingCopy) -> PendingCopy:
        self._read[staging] = copy.mark
        return copy


def fragments_of(
    model: nn.Module, share: Share, config: RunConfig, buffers: Buffers, passes: GpuCopies | None, *, leads: bool
) -> ModelFragments:
    """Return the fragments of a rank on the leader's machine."""
    if not share.is_all:
        return BlockFragments(model, share, config, Blocks(share, config.payload, buffers), passes)
    return (ModelFragments if leads else Replica)(model, share.whole, config.payload, buffers, passes)
