"""Measures the network between a site's machines. It may be slow Ethernet, even if training uses InfiniBand."""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from atoll.learner.ranks.messages import Probe, RankSocket

PIECE_BYTES = 2**18
ENOUGH_S = 0.1
"""A transfer of this duration is long enough to be timed."""
PROBE_BYTES_MAX = 2**27
"""Limit on one transfer, over all links."""


def measure_bytes_per_s(links: Sequence[RankSocket]) -> int:
    """Return the rate at which this rank can send on all these links at once. Their ranks call `answer_probes`.

    Several links are needed, because clouds limit the rate of a single connection. Raises LinkLostError.
    """
    pieces = 1
    with ThreadPoolExecutor(len(links), "atoll-probe") as pool:
        while True:
            began_s = time.perf_counter()
            list(pool.map(partial(_send_probe, pieces), links))
            spent_s = time.perf_counter() - began_s
            sent_bytes = len(links) * pieces * PIECE_BYTES
            if spent_s >= ENOUGH_S or 2 * sent_bytes > PROBE_BYTES_MAX:
                break
            pieces *= 2
    for link in links:
        link.send(Probe(pieces=0))
    return int(sent_bytes / spent_s)


def _send_probe(pieces: int, link: RankSocket) -> None:
    piece = memoryview(bytes(PIECE_BYTES))
    link.send(Probe(pieces))
    for _ in range(pieces):
        link.send_bytes(piece)
    link.receive()


def answer_probes(link: RankSocket) -> None:
    """Receive the transfers of `measure_bytes_per_s`. Raises LinkLostError."""
    piece = bytearray(PIECE_BYTES)
    while True:
        [probe] = link.receive()
        if not probe.pieces:
            return
        for _ in range(probe.pieces):
            link.receive_into(piece)
        link.send(probe)
