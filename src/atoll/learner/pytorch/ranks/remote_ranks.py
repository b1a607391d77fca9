"""Copies the blocks of ranks on other machines over the network.

Each of these ranks has a connection for them beside the one for messages.
"""

from __future__ import annotations

import logging
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np

from atoll.errors import RunError
from atoll.learner.action_executor import Event, PendingCopy
from atoll.learner.model_fragments import Buffers
from atoll.learner.pytorch.ranks.blocks import Blocks, Share
from atoll.learner.pytorch.ranks.messages import GetBlocks, HeldBlocks, Link, LinkLostError, PutBlocks
from atoll.tensors.layout import Layout

_log = logging.getLogger("atoll")


class TransferEvent:
    """Completion of a transfer."""

    def __init__(self, future: Future[None]) -> None:
        self._future = future

    def query(self) -> bool:
        """Whether the transfer has ended, successfully or not."""
        return self._future.done()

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

    def __init__(self, link: Link, share: Share) -> None:
        self._link = link
        self._uploads = any(region.first and region.size for region in share.regions.values())
        self._link.send(HeldBlocks(dict(share.regions)))
        self._worker = ThreadPoolExecutor(1, "atoll-porter")

    def put(self, fragment: int, own: np.ndarray, captured: PendingCopy, copy: str = "") -> PendingCopy:
        """Send what a capture produces as soon as it is complete."""
        if not self._uploads:
            return captured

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


def serve(link: Link, layout: Layout, payload: str, buffers: Buffers) -> None:
    """Start a thread on rank 0 that serves one `RemoteBlocks` until either side is gone."""

    def work() -> None:
        try:
            share = Share(layout, link.receive().regions)
            blocks = Blocks(share, payload, buffers)
            while True:
                _answer(link, share, blocks, payload)
        except LinkLostError:
            pass
        except Exception:
            _log.exception("a request from a rank on another machine failed")
        finally:
            link.close()  # closing its link ends the rank

    threading.Thread(target=work, name="atoll-far-rank", daemon=True).start()


def _answer(link: Link, share: Share, blocks: Blocks, payload: str) -> None:
    asked = link.receive()
    code = (asked.copy or payload) if isinstance(asked, PutBlocks) else asked.payload
    own = np.empty(share.own.fragments[asked.fragment].payload_bytes(code), dtype=np.uint8)
    if isinstance(asked, PutBlocks):
        link.receive_into(own.data)
        blocks.write(asked.fragment, own, asked.copy)
        link.send(asked)
    else:
        blocks.read(asked.fragment, asked.inbox, asked.payload, own)
        link.send_bytes(own.data)
