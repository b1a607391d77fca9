"""The fragments of replicas that share their host buffers (shared_buffers.py), and the choice of a rank's fragments."""

from concurrent.futures import Future

import numpy as np

from atoll.common.thread_pool import SerialWorker
from atoll.learner.backend import ModelBackend
from atoll.learner.exchange.action_executor import DONE, PendingCopy
from atoll.learner.exchange.model_fragments import (
    FastCopies,
    LocalBuffers,
    ModelFragments,
    TransferBuffers,
    UpdateInputs,
    upload_of,
)
from atoll.learner.machine.events import ApplyUpdate, CopyOut
from atoll.learner.ranks.block_copies import ArrivingUpdate, BlockFragments, BlockMemory, TransferEvent
from atoll.learner.ranks.blocks import Blocks, Share
from atoll.learner.ranks.messages import FillInbox
from atoll.learner.ranks.remote_ranks import RemoteBlocks
from atoll.learner.ranks.shared_buffers import InboxPart, LinksToSecondaries, LinkToPrimary, ReplicaLinks, SharedBuffers
from atoll.protocol.config import RunConfig
from atoll.protocol.site_link.shared_memory import SharedMemory
from atoll.tensors.layout import Fragment


def fragments_of_rank(
    backend: ModelBackend,
    share: Share,
    settings: RunConfig,
    memory: SharedMemory | RemoteBlocks | None,
    replicas: ReplicaLinks | None,
    fast: FastCopies | None,
) -> ModelFragments:
    """Return the fragments of one rank of several. `replicas` is None if it has none on its machine."""
    if isinstance(replicas, LinkToPrimary):
        return SecondaryFragments(backend, share, settings, replicas, fast)
    assert memory is not None, "only a secondary has no route to the agent"
    blocks = memory if isinstance(memory, RemoteBlocks) else Blocks(share, settings.payload, memory)
    if isinstance(replicas, LinksToSecondaries):
        primary = PrimaryFragments(backend, share, settings, blocks, replicas, fast)
        if not isinstance(memory, RemoteBlocks) and share.has_whole_payloads:
            primary.use_uploads_of(memory)
        return primary
    return BlockFragments(backend, share, settings.payload, blocks, fast)


class PrimaryFragments(BlockFragments):
    """The fragments of the lowest replica on a machine. Its transfer thread also fills the shared inboxes."""

    def __init__(
        self,
        backend: ModelBackend,
        share: Share,
        settings: RunConfig,
        memory: BlockMemory,
        secondaries: LinksToSecondaries,
        fast: FastCopies | None,
    ) -> None:
        super().__init__(backend, share, settings.payload, memory, fast)
        self._secondaries = secondaries
        self._uploads: TransferBuffers = self._own_buffers
        self._shared = SharedBuffers(secondaries.descriptor, share.own, settings)
        if fast is not None:
            self._shared.pin(fast, with_anchors=True)

    def use_uploads_of(self, agent: TransferBuffers) -> None:
        """Capture straight into the agent's memory. NumPy then skips each copy of a block onto itself."""
        self._uploads = agent
        if self._fast is not None:
            for fragment in self._layout.fragments:
                self._fast.pin(agent.upload(fragment.index))

    def _upload(self, index: int) -> np.ndarray:
        return upload_of(self._uploads, index)

    def _allocate_anchor(self, action: ApplyUpdate, size_bytes: int) -> np.ndarray:
        return self._shared.anchor(action.fragment, size_bytes)

    def _inbox(self, action: ApplyUpdate) -> np.ndarray:
        size_bytes = self._layout.fragments[action.fragment].payload_bytes(self._payload_of(action))
        return self._shared.inbox(action.inbox, InboxPart.UPDATE, size_bytes)

    def _read_blocks(self, action: ApplyUpdate) -> None:
        """Fill the shared inbox. This rank's own copy begins only afterward, because it replaces the anchor."""
        with self._secondaries.sharing_errors():
            self._secondaries.wait_for_requests(FillInbox(action.fragment, action.inbox))
            super()._read_blocks(action)
            inputs = self._inputs(action)
            self._fill(action.inbox, InboxPart.SENT, inputs.sent)
            anchor_bytes = self._fill(action.inbox, InboxPart.ANCHOR, inputs.anchor)
            self._secondaries.report_filled(anchor_bytes)

    def revert(self, index: int) -> None:
        if self._holds(index) and not self._secondaries.is_closed:
            TransferEvent(self._worker.submit(self._report_anchor, index)).synchronize()
        super().revert(index)

    def _report_anchor(self, index: int) -> None:
        with self._secondaries.sharing_errors():
            self._secondaries.wait_for_requests(FillInbox(index, inbox=None))
            anchor = self._anchor_payload(index)  # This waits until the device has written it.
            self._secondaries.report_filled(len(anchor))

    def _fill(self, inbox: int, part: InboxPart, payload: np.ndarray | None) -> int:
        """Copy a payload into a shared inbox, and return its size in bytes."""
        if payload is None:
            return 0
        self._shared.inbox(inbox, part, len(payload))[:] = payload
        return len(payload)


class SecondaryFragments(ModelFragments):
    """The fragments of any further replica on a machine. It uploads nothing, and only reads the shared buffers."""

    keeps_anchors = False
    plain_parts = 16
    """All replicas take the plain path at the same time, for the first and the last update."""

    def __init__(
        self, backend: ModelBackend, share: Share, settings: RunConfig, primary: LinkToPrimary, fast: FastCopies | None
    ) -> None:
        unused_buffers = LocalBuffers(share.own, settings.payload)
        super().__init__(backend, share.own, settings.payload, unused_buffers, fast)
        self._primary = primary
        self._shared = SharedBuffers(primary.descriptor, share.own, settings)
        if fast is not None:
            self._shared.pin(fast, with_anchors=False)
        self._inbox_anchors: dict[int, np.ndarray] = {}
        """The old anchor in each inbox. It is empty if the update needs none."""
        self._worker = SerialWorker("atoll-blocks")

    def begin_capture(self, index: int) -> PendingCopy:
        self._record_support(self._layout.fragments[index])
        return DONE

    def _capture_values(self, fragment: Fragment, *, check: bool) -> None:
        """Do nothing, because the primary or a lower rank uploads these values."""

    def copy_out(self, action: CopyOut) -> None:
        """Do nothing, because the primary or a lower rank uploads these values."""

    def begin_apply(self, action: ApplyUpdate) -> PendingCopy:
        if not self._holds(action.fragment):
            return DONE
        fetched: Future[PendingCopy] = self._worker.submit(self._fetch, action)

        def end() -> None:
            fetched.result().end()
            self._anchors[action.fragment] = self._shared.anchor(action.fragment, len(self._inputs(action).update))

        return PendingCopy(ArrivingUpdate(fetched), end)

    def _fetch(self, action: ApplyUpdate) -> PendingCopy:
        filled = self._primary.request(FillInbox(action.fragment, action.inbox))
        self._inbox_anchors[action.inbox] = self._shared.inbox(action.inbox, InboxPart.ANCHOR, filled.anchor_bytes)
        return super().begin_apply(action)

    def _inputs(self, action: ApplyUpdate) -> UpdateInputs:
        fragment = self._layout.fragments[action.fragment]
        update = self._shared.inbox(action.inbox, InboxPart.UPDATE, fragment.payload_bytes(self._payload_of(action)))
        anchor = self._inbox_anchors[action.inbox]
        sent = self._shared.inbox(action.inbox, InboxPart.SENT, fragment.payload_bytes(self._payload))
        return UpdateInputs(update, anchor if len(anchor) else None, sent if action.subtract_sent else None)

    def revert(self, index: int) -> None:
        """Reset the fragment to the primary's anchor, once that is stored.

        After the learner's end, a revert undoes a step that the script has trained since. The primary took part in
        that step, so it has long finished its updates.
        """
        if not self._holds(index):
            return
        if not self._primary.is_closed:
            TransferEvent(self._worker.submit(self._primary.request, FillInbox(index, inbox=None))).synchronize()
        super().revert(index)
