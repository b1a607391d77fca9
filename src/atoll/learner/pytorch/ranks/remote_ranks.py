"""Copies the blocks of ranks on other machines over the network.

Each of these ranks has a connection for them beside the one for messages.
"""

from __future__ import annotations

import contextlib
import logging
import selectors
import threading
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np

from atoll.errors import RunError
from atoll.learner.action_executor import Event, PendingCopy
from atoll.learner.model_fragments import Buffers
from atoll.learner.pytorch.ranks.blocks import Blocks, Share
from atoll.learner.pytorch.ranks.messages import GetBlocks, LinkLostError, PutBlocks, RankSocket

_log = logging.getLogger("atoll")
SERVER_THREADS = 4
"""Threads of rank 0 that serve all ranks on other machines. They release the interpreter while they copy."""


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
        """Wait for the transfer. Raises RunError if rank 0 is gone."""
        try:
            self._future.result()
        except LinkLostError as error:
            raise RunError(
                f"rank 0 of this learner cannot be reached any more ({error}); start all its ranks again "
                "(torchrun --max-restarts does)"
            ) from error


class RemoteBlocks:
    """Transfers the blocks of a rank on another machine, one after another, while it trains."""

    def __init__(self, link: RankSocket) -> None:
        self._link = link
        self._worker = ThreadPoolExecutor(1, "atoll-porter")

    def put(self, fragment: int, own: np.ndarray, captured: PendingCopy, copy: str = "") -> PendingCopy:
        """Send what a capture produces as soon as it is complete."""

        def transfer() -> None:
            if captured.event is not None:
                captured.event.synchronize()
            self._link.send(PutBlocks(fragment, copy))
            self._link.send_bytes(own.data)
            self._link.receive()

        return PendingCopy(TransferEvent(self._worker.submit(transfer)), captured.end)

    def get(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray, after: Event | None) -> Event:
        """Fetch this rank's part of an update, or of what was sent, into `own`. Returns the event of the transfer."""

        def transfer() -> None:
            if after is not None:
                after.synchronize()
            self._link.send(GetBlocks(fragment, inbox, payload))
            self._link.receive_into(own.data)

        return TransferEvent(self._worker.submit(transfer))

    def close(self) -> None:
        """Give up transfers in progress."""
        self._link.close()
        self._worker.shutdown(wait=False, cancel_futures=True)


def serve(shares: Mapping[RankSocket, Share], payload: str, buffers: Buffers) -> None:
    """Start the threads of rank 0 that serve each link's `RemoteBlocks`, until its rank is gone."""
    links = list(shares)
    for first in range(min(SERVER_THREADS, len(links))):
        own = {link: shares[link] for link in links[first::SERVER_THREADS]}
        threading.Thread(target=_serve, args=(own, payload, buffers), name="atoll-far-ranks", daemon=True).start()


def _serve(shares: Mapping[RankSocket, Share], payload: str, buffers: Buffers) -> None:
    # Unlike epoll, poll notices that the training thread has closed a link.
    with selectors.PollSelector() as selector:
        for link, share in shares.items():
            with contextlib.suppress(ValueError):  # the link is closed already
                selector.register(link.sock, selectors.EVENT_READ, (link, share, Blocks(share, payload, buffers)))
        while selector.get_map():
            for key, _ in selector.select():
                link, share, blocks = key.data
                if not _answer_next(link, share, blocks, payload):
                    selector.unregister(key.fd)


def _answer_next(link: RankSocket, share: Share, blocks: Blocks, payload: str) -> bool:
    """Answer one request. Returns False once the link is closed, which ends its rank."""
    try:
        _answer(link, share, blocks, payload)
    except Exception as error:
        if not isinstance(error, LinkLostError):
            _log.exception("a request from a rank on another machine failed")
        link.close()
        return False
    return True


def _answer(link: RankSocket, share: Share, blocks: Blocks, payload: str) -> None:
    [asked] = link.receive()
    code = (asked.copy or payload) if isinstance(asked, PutBlocks) else asked.payload
    own = np.empty(share.own.fragments[asked.fragment].payload_bytes(code), dtype=np.uint8)
    if isinstance(asked, PutBlocks):
        link.receive_into(own.data)
        blocks.write(asked.fragment, own, asked.copy)
        link.send(asked)
    else:
        blocks.read(asked.fragment, asked.inbox, asked.payload, own)
        link.send_bytes(own.data)
