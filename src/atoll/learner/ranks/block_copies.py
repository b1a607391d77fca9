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
from atoll.learner.action_executor import DONE, Event, PendingCopy
from atoll.learner.backend import ModelBackend
from atoll.learner.machine.events import CopyOut
from atoll.learner.model_fragments import FastCopies, LocalBuffers, ModelFragments
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.messages import IF_IT_HANGS, LONG_WAIT_S, RESTART_RANKS
from atoll.protocol.site_link.frames import LinkLostError
from atoll.tensors.layout import Fragment

_log = logging.getLogger("atoll")


class BlockMemory(Protocol):
    """Holds the payloads of whole fragments: `Blocks` on this machine, `RemoteBlocks` on another."""

    def write(self, fragment: int, own: np.ndarray, copy: str = "") -> None:
        """Write this rank's part into the upload buffer, or into the copy buffer if `copy` names its format."""

    def read(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray) -> None:
        """Read this rank's part of an update into `own`, or of the sent contribution if `inbox` is None."""


class TransferEvent:
    """Completion of a transfer."""

    def __init__(self, future: Future[None]) -> None:
        self._future = future

    def query(self) -> bool:
        """Whether the transfer has ended. Raises RunError if it has failed, so that rank 0 does not announce it."""
        if done := self._future.done():
            self.synchronize()
        return done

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


class _ArrivingUpdate:
    """An update's way from the agent's memory to the device. Only the training thread may begin its second half."""

    def __init__(self, fetched: Event, begin: Callable[[], PendingCopy]) -> None:
        self._fetched = fetched
        self.copy = cache(begin)

    def query(self) -> bool:
        return self._fetched.query() and self.copy().ready

    def synchronize(self) -> None:
        self._fetched.synchronize()
        if (event := self.copy().event) is not None:
            event.synchronize()


class BlockFragments(ModelFragments):
    """The fragments of a rank, which moves only its own blocks. One thread does that in order, while it trains."""

    def __init__(
        self, backend: ModelBackend, share: Share, payload: str, memory: BlockMemory, fast: FastCopies | None
    ) -> None:
        self._own_buffers = LocalBuffers(share.own, payload, fast)
        super().__init__(backend, share.own, payload, self._own_buffers, fast)
        self._share = share
        self._memory = memory
        self._worker = ThreadPoolExecutor(1, "atoll-blocks")

    def _transfer(self, move: Callable[..., None], *args: object, after: Event | None = None) -> Event:
        """Queue `move(*args)`. after: the event at which the device is done with its buffer."""

        def work() -> None:
            if after is not None:
                after.synchronize()
            move(*args)

        return TransferEvent(self._worker.submit(work))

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
        written = self._transfer(self._memory.write, fragment, self._upload(fragment), after=captured.event)
        return PendingCopy(written, captured.end)

    def _seed(self, fragment: Fragment, *, check: bool) -> None:
        if self._share.uploads(fragment.index):
            super()._seed(fragment, check=check)
            self._write_now(fragment.index, self._upload(fragment.index))

    def copy_out(self, action: CopyOut) -> None:
        """Write this rank's blocks into the common copy buffer."""
        if self._share.uploads(action.fragment):
            self._write_now(action.fragment, self._encode(action), action.payload)

    def _write_now(self, *args: Any) -> None:
        if threading.main_thread().is_alive():
            self._transfer(self._memory.write, *args).synchronize()
        else:  # a rescue at exit comes after Python has ended all workers
            self._memory.write(*args)

    def begin_apply(
        self, fragment: int, inbox: int, how: str, *, subtract_sent: bool, exact: bool = False
    ) -> PendingCopy:
        """Apply an update once this rank's blocks of it have arrived."""
        if not self._holds(fragment):
            return DONE
        begin = self._prepare_apply(fragment, inbox, how, subtract_sent=subtract_sent, exact=exact)
        payload = "fp32" if exact else self._payload
        own = self._inbox(fragment, inbox, payload)
        if subtract_sent and self.fetches_sent.get(fragment):
            self._transfer(self._memory.read, fragment, None, self._payload, self._upload(fragment))
        fetched = self._transfer(self._memory.read, fragment, inbox, payload, own)
        if exact:
            return PendingCopy(fetched, lambda: self._end_exact(fragment, inbox, begin()))
        update = _ArrivingUpdate(fetched, begin)
        return PendingCopy(update, lambda: update.copy().end())

    def _end_exact(self, fragment: int, inbox: int, copy: PendingCopy) -> None:
        """Apply one of the run's last updates, whose anchor takes twice the memory, and make room for it."""
        copy.end()
        self._own_buffers.free(fragment, inbox)
        self.fetches_sent[fragment] = True
