"""Copies one rank's blocks between its model and the agent's shared memory."""

import contextlib
import logging
from collections.abc import Iterator
from concurrent.futures import Future, wait
from typing import Any, Protocol

import numpy as np

from atoll.common.thread_pool import SerialWorker
from atoll.errors import RunError
from atoll.learner.backend import ModelBackend
from atoll.learner.exchange.action_executor import DONE, PendingCopy
from atoll.learner.exchange.model_fragments import FastCopies, LocalBuffers, ModelFragments
from atoll.learner.machine.events import ApplyUpdate, CopyOut
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.messages import IF_IT_HANGS, LONG_WAIT_S, RESTART_RANKS
from atoll.protocol.site_link.frames import LinkLostError
from atoll.tensors.layout import Fragment

_log = logging.getLogger("atoll")


class BlockMemory(Protocol):
    """Holds the payloads of whole fragments: `Blocks` on this machine, `RemoteBlocks` on another."""

    def write(self, fragment: int, own: np.ndarray, copy: str | None = None) -> None:
        """Write this rank's part into the upload buffer, or into the copy buffer if `copy` names its format."""

    def read(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray) -> None:
        """Read this rank's part of an update into `own`, or of the sent contribution if `inbox` is None."""


@contextlib.contextmanager
def naming_lost_link() -> Iterator[None]:
    """Turn the loss of a link that carries blocks into a RunError."""
    try:
        yield
    except LinkLostError as error:
        raise RunError(f"a rank of this learner is unreachable ({error}); {RESTART_RANKS}") from error


class TransferEvent:
    """Completion of a transfer."""

    def __init__(self, future: Future[Any]) -> None:
        self._future = future

    def query(self) -> bool:
        """Whether the transfer has ended. Raises RunError if it has failed, so that rank 0 does not announce it."""
        if not self._future.done():
            return False
        self.synchronize()
        return True

    def synchronize(self) -> None:
        """Wait for the transfer. Raises RunError if a rank on its way is gone."""
        if not wait([self._future], LONG_WAIT_S).done:
            _log.warning(
                "a copy of the model within this site has taken %.0f s so far; check its devices, and that "
                "NCCL_SOCKET_IFNAME names a fast network; %s",
                LONG_WAIT_S,
                IF_IT_HANGS,
            )
        with naming_lost_link():
            self._future.result()


class ArrivingUpdate:
    """The completion of two copies in a row: from the agent's memory to this rank, and from there to its device.

    The result of `fetched` is the second copy.
    """

    def __init__(self, fetched: Future[PendingCopy]) -> None:
        self._fetched = fetched

    def query(self) -> bool:
        return TransferEvent(self._fetched).query() and self._fetched.result().ready

    def synchronize(self) -> None:
        TransferEvent(self._fetched).synchronize()
        self._fetched.result().wait()


class BlockFragments(ModelFragments):
    """The fragments of one rank of several. Background threads move its blocks to and from the agent's memory."""

    def __init__(
        self, backend: ModelBackend, share: Share, payload: str, memory: BlockMemory, fast: FastCopies | None
    ) -> None:
        self._own_buffers = LocalBuffers(share.own, payload, fast)
        super().__init__(backend, share.own, payload, self._own_buffers, fast)
        self._share = share
        self._memory = memory
        self._worker = SerialWorker("atoll-blocks")
        self._device_waiter = SerialWorker("atoll-device")
        """Waits for the device's captures. That may take a whole step, in which updates must pass."""

    def revert(self, index: int) -> None:
        if self._holds(index):
            super().revert(index)

    def begin_capture(self, index: int) -> PendingCopy:
        """Start a capture, and then copy this rank's blocks into the common upload buffer."""
        captured = super().begin_capture(index) if self._holds(index) else DONE
        if not self._share.uploads(index):
            return captured
        own = self._upload(index)

        def write() -> None:
            captured.wait()
            self._write_now(index, own)

        return PendingCopy(TransferEvent(self._device_waiter.submit(write)), captured.end)

    def _capture_values(self, fragment: Fragment, *, check: bool) -> None:
        if self._share.uploads(fragment.index):
            super()._capture_values(fragment, check=check)
            self._write_now(fragment.index, self._upload(fragment.index))

    def copy_out(self, action: CopyOut) -> None:
        """Write this rank's blocks into the common copy buffer."""
        if self._share.uploads(action.fragment):
            self._write_now(action.fragment, self._encode(action), action.payload)

    def _write_now(self, *args: Any) -> None:
        TransferEvent(self._worker.submit(self._memory.write, *args)).synchronize()

    def begin_apply(self, action: ApplyUpdate) -> PendingCopy:
        """Fetch this rank's blocks of an update, and pass them on to its device."""
        if not self._holds(action.fragment):
            return DONE
        fetched = self._worker.submit(self._fetch, action)

        def end() -> None:
            fetched.result().end()
            if action.exact:
                self._free_buffers(action)

        return PendingCopy(ArrivingUpdate(fetched), end)

    def _fetch(self, action: ApplyUpdate) -> PendingCopy:
        self._read_blocks(action)
        return super().begin_apply(action)

    def _read_blocks(self, action: ApplyUpdate) -> None:
        index = action.fragment
        # The agent has quantized the contribution in its own memory, so fetch the values that were really sent.
        if action.subtract_sent and self.is_quantized.get(index):
            self._memory.read(index, None, self._payload, self._upload(index))
        self._memory.read(index, action.inbox, self._payload_of(action), self._inbox(action))

    def _free_buffers(self, action: ApplyUpdate) -> None:
        """Free a fragment's buffers after its final update, because the new fp32 anchor takes twice the memory."""
        self._own_buffers.free(action.fragment, action.inbox)
        # This flag makes a later update fetch the contribution again, whose local copy was just freed.
        self.is_quantized[action.fragment] = True
