"""Copies the blocks of ranks on other machines over the network.

Each of these ranks has a connection for them beside the one for messages.
"""

from __future__ import annotations

import contextlib
import logging
import selectors
import threading
from collections.abc import Mapping

import numpy as np

from atoll.learner.model_fragments import Buffers
from atoll.learner.ranks.blocks import Blocks, Share
from atoll.learner.ranks.messages import GetBlocks, LinkLostError, PutBlocks, RankSocket

_log = logging.getLogger("atoll")
SERVER_THREADS = 4
"""Threads of rank 0 that serve all ranks on other machines. They release the interpreter while they copy."""


class RemoteBlocks:
    """The `BlockMemory` of a rank on another machine."""

    def __init__(self, link: RankSocket) -> None:
        self._link = link

    def write(self, fragment: int, own: np.ndarray, copy: str = "") -> None:
        self._link.send(PutBlocks(fragment, copy))
        self._link.send_bytes(own.data)
        self._link.receive()

    def read(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray) -> None:
        self._link.send(GetBlocks(fragment, inbox, payload))
        self._link.receive_into(own.data)

    def close(self) -> None:
        """Give up transfers in progress."""
        self._link.close()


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
