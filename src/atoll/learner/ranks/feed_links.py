"""Carries the reports of waiting readers up to rank 0, and their leases down, in the middle of a step.

The receiving threads only append to queues, and never wait for a rank's lock or for a link. So a rank may send while it
holds its own lock.

Rank 0 reads these links at all times, so they also carry the reports of ranks that skip batches (skips.py), and the
last message of a rank whose script has failed.
"""

import selectors
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial

from atoll.common.thread_pool import in_background
from atoll.learner.data.site_data import FollowerData, LeaderData
from atoll.learner.ranks.group import send_to_all
from atoll.learner.ranks.messages import (
    LateLeases,
    RankSocket,
    ReadersWait,
    ScriptFailed,
    Skipping,
    SkipsEnded,
    frame_of,
)
from atoll.learner.ranks.skips import RankSkips, SiteSkips
from atoll.protocol.site_link.frames import LinkLostError


class _LeaderLinks:
    """Rank 0's ends of the links. Any thread may call the methods."""

    def __init__(self, links: Mapping[int, RankSocket]) -> None:
        self.links = links
        self.own_skips = RankSkips(0, self.record_skip)
        self._site_skips = SiteSkips()
        self._skips_lock = threading.Lock()
        self._send_lock = threading.Lock()

    def send(self, message: LateLeases | SkipsEnded) -> None:
        with self._send_lock:
            send_to_all(self.links.values(), frame_of([message]))

    def record_skip(self, report: Skipping) -> None:
        with self._skips_lock:
            self._release(self._site_skips.record(report))

    def end_skips(self) -> None:
        """Let no rank wait for a skip from now on."""
        with self._skips_lock:
            self._release(self._site_skips.close())

    def _release(self, ranks: tuple[int, ...]) -> None:
        if ranks:
            in_background(partial(self.send, SkipsEnded(ranks)))
            self.own_skips.receive(SkipsEnded(ranks))


def connect_leader(
    data: LeaderData, links: Mapping[int, RankSocket], on_failure: Callable[[ScriptFailed], None]
) -> Future[None]:
    """Let rank 0 serve the readers of the ranks behind these links.

    The result completes once `on_failure` has handled the first failure of a rank, or all links have ended.
    """
    leader = _LeaderLinks(links)
    data.send_late_leases = lambda leases: leader.send(LateLeases(leases))
    data.skip_together = leader.own_skips.skipping
    return in_background(partial(_receive_reports, data, leader, on_failure))


def _receive_reports(data: LeaderData, leader: _LeaderLinks, on_failure: Callable[[ScriptFailed], None]) -> None:
    """Queue the ranks' reports until one fails or all links have ended. The step's boundary reports a lost rank."""
    with selectors.PollSelector() as selector:
        for link in leader.links.values():
            selector.register(link.sock, selectors.EVENT_READ, link)
        while selector.get_map():
            for key, _ in selector.select():
                message = _next_message(key.data)
                if isinstance(message, ReadersWait):
                    data.waiting_reports.append((message.rank, message.waiting))
                elif isinstance(message, Skipping):
                    leader.record_skip(message)
                elif isinstance(message, ScriptFailed):
                    on_failure(message)
                    leader.end_skips()
                    return
                else:
                    selector.unregister(key.fd)
                    leader.end_skips()


def connect_follower(data: FollowerData, link: RankSocket, rank: int) -> None:
    """Let rank 0 serve this rank's readers."""

    def send(message: ReadersWait | Skipping) -> None:
        with data.lock:
            send_to_all([link], frame_of([message]))

    skips = RankSkips(rank, send)
    data.send_waiting = lambda waiting: send(ReadersWait(rank, waiting))
    data.skip_together = skips.skipping
    in_background(partial(_receive_answers, data, skips, link))


def _receive_answers(data: FollowerData, skips: RankSkips, link: RankSocket) -> None:
    """Queue the leases until the link ends. No reader may wait after that."""
    try:
        while isinstance(message := _next_message(link), LateLeases | SkipsEnded):
            if isinstance(message, LateLeases):
                data.queue_leases(message.leases)
            else:
                skips.receive(message)
    finally:
        data.feeds.close_all()
        skips.close()


def _next_message(link: RankSocket) -> object:
    """Return the next message; None if the link has ended."""
    try:
        [message] = link.receive()
    except LinkLostError:
        return None
    return message
