"""Copies one rank's blocks between its model and the agent's shared memory."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import cache
from typing import Any, Protocol

import numpy as np

from atoll.errors import RunError
from atoll.learner.action_executor import DONE, Completion, PendingCopy
from atoll.learner.backend import ModelBackend
from atoll.learner.machine.events import ApplyMode, CopyOut
from atoll.learner.model_fragments import FastCopies, LocalBuffers, ModelFragments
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


class TransferEvent:
    """Completion of a transfer."""

    def __init__(self, future: Future[None]) -> None:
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
        try:
            self._future.result()
        except LinkLostError as error:
            raise RunError(f"a rank of this learner is unreachable ({error}); {RESTART_RANKS}") from error


class ArrivingUpdate:
    """The completion of two copies in a row: from the agent's memory to this rank, and from there to its device.

    Only the training thread may use the device, so `query` or `synchronize` starts the second copy once the first
    copy is done.
    """

    def __init__(self, fetched: Completion, begin: Callable[[], PendingCopy]) -> None:
        self._fetched = fetched
        self.copy = cache(begin)

    def query(self) -> bool:
        return self._fetched.query() and self.copy().ready

    def synchronize(self) -> None:
        self._fetched.synchronize()
        event = self.copy().event
        if event is not None:
            event.synchronize()


class BlockFragments(ModelFragments):
    """The fragments of one rank of several. A background thread moves its blocks to and from the agent's memory."""

    def __init__(
        self, backend: ModelBackend, share: Share, payload: str, memory: BlockMemory, fast: FastCopies | None
    ) -> None:
        self._own_buffers = LocalBuffers(share.own, payload, fast)
        super().__init__(backend, share.own, payload, self._own_buffers, fast)
        self._share = share
        self._memory = memory
        self._worker = ThreadPoolExecutor(1, "atoll-blocks")

    def _transfer(self, move: Callable[..., None], *args: object, after: Completion | None = None) -> Completion:
        """Queue `move(*args)`. It waits for `after`, which signals that the device has filled the buffer."""

        def work() -> None:
            if after is not None:
                after.synchronize()
            move(*args)

        return TransferEvent(self._worker.submit(work))

    def revert(self, index: int) -> None:
        if self._holds(index):
            super().revert(index)

    def _holds(self, index: int) -> bool:
        """Return whether this rank has any values of a fragment."""
        return bool(self._layout.fragments[index].tensors)

    def begin_capture(self, index: int) -> PendingCopy:
        """Start a capture, and then copy this rank's blocks into the common upload buffer."""
        captured = super().begin_capture(index) if self._holds(index) else DONE
        if not self._share.uploads(index):
            return captured
        written = self._transfer(self._memory.write, index, self._upload(index), after=captured.event)
        return PendingCopy(written, captured.end)

    def _capture_values(self, fragment: Fragment, *, check: bool) -> None:
        if self._share.uploads(fragment.index):
            super()._capture_values(fragment, check=check)
            self._write_now(fragment.index, self._upload(fragment.index))

    def copy_out(self, action: CopyOut) -> None:
        """Write this rank's blocks into the common copy buffer."""
        if self._share.uploads(action.fragment):
            self._write_now(action.fragment, self._encode(action), action.payload)

    def _write_now(self, *args: Any) -> None:
        if threading.main_thread().is_alive():
            self._transfer(self._memory.write, *args).synchronize()
        else:  # The model is being rescued in an exit hook, and Python has already ended the worker thread.
            self._memory.write(*args)

    def begin_apply(
        self, index: int, inbox: int, mode: ApplyMode, *, subtract_sent: bool, exact: bool = False
    ) -> PendingCopy:
        """Apply an update once this rank's blocks of it have arrived."""
        if not self._holds(index):
            return DONE
        begin = self._prepare_apply(index, inbox, mode, subtract_sent=subtract_sent, exact=exact)
        payload = "fp32" if exact else self._payload
        own = self._inbox(index, inbox, payload)
        # The agent has quantized the contribution in its own memory, so fetch the values that were really sent.
        if subtract_sent and self.is_quantized.get(index):
            self._transfer(self._memory.read, index, None, self._payload, self._upload(index))
        fetched = self._transfer(self._memory.read, index, inbox, payload, own)
        if exact:
            return PendingCopy(fetched, lambda: self._end_final_update(index, inbox, begin()))
        update = ArrivingUpdate(fetched, begin)
        return PendingCopy(update, lambda: update.copy().end())

    def _end_final_update(self, index: int, inbox: int, copy: PendingCopy) -> None:
        """Apply a fragment's final update, and free its buffers, because the new fp32 anchor takes twice the memory."""
        copy.end()
        self._own_buffers.free(index, inbox)
        # This flag makes a later update fetch the contribution again, whose local copy was just freed.
        self.is_quantized[index] = True
