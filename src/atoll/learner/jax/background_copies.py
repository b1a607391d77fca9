"""Captures and updates that never make the training loop wait for the device.

The device only takes a snapshot, or adds an array. Threads do the rest of the arithmetic.
"""

from functools import partial

import numpy as np

from atoll.common.thread_pool import SerialWorker
from atoll.learner.exchange.action_executor import PendingCopy
from atoll.learner.jax.backend import JaxBackend
from atoll.learner.machine.events import ApplyMode, ApplyUpdate
from atoll.learner.ranks.block_copies import TransferEvent
from atoll.tensors import kernels
from atoll.tensors.layout import Fragment


class BackgroundCopies:
    """The `FastCopies` of JAX. An update may differ from that of the plain path in the last bit of fp32."""

    def __init__(self, backend: JaxBackend, payload: str) -> None:
        self._backend = backend
        self._dtype = np.uint16 if payload == "bf16" else np.float32
        self._capture_worker = SerialWorker("atoll-captures")
        self._update_worker = SerialWorker("atoll-updates")
        """Updates have their own thread, because a capture may wait a whole step for its snapshot."""
        backend.copies = "background"

    def allocate(self, size_bytes: int) -> np.ndarray:
        return np.zeros(size_bytes, dtype=np.uint8)

    def pin(self, memory: memoryview) -> None:
        """Do nothing, because only the host reads that memory."""

    def supports(self, fragment: Fragment) -> bool:
        return not fragment.buffers.tensors

    def capture(self, fragment: Fragment, anchor: np.ndarray, upload: np.ndarray) -> PendingCopy:
        wait_for_theta = self._backend.begin_read(fragment)

        def subtract_anchor() -> None:
            kernels.capture(wait_for_theta(), anchor.view(self._dtype), upload.view(self._dtype))

        done = self._capture_worker.submit(subtract_anchor)
        return PendingCopy(TransferEvent(done), lambda: None)

    def apply(
        self,
        fragment: Fragment,
        update: np.ndarray,
        anchor: np.ndarray,
        sent: np.ndarray | None,
        action: ApplyUpdate,
        *,
        store_anchor: bool = True,
    ) -> PendingCopy:
        # A rebase is `keep * theta + shift`. The host computes the shift by rebasing zeros, and the device the rest.
        shift = np.zeros(fragment.size, dtype=np.float32)
        keep = action.kept_share if action.mode is ApplyMode.REBASE else 0.0
        merged = None if sent is None else sent.view(self._dtype)
        rebase = partial(kernels.rebase, store_anchor=store_anchor)
        done = self._update_worker.submit(
            rebase, shift, anchor.view(self._dtype), update.view(self._dtype), merged, keep
        )
        return PendingCopy(TransferEvent(done), lambda: self._backend.write(fragment, shift, keep))
