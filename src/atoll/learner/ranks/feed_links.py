"""Carries the reports of waiting readers up to rank 0, and their leases down, in the middle of a step.

The receiving threads only append to queues, and take no lock. So a rank may send while it holds its own lock.

Rank 0 reads these links at all times, so they also carry the last message of a rank whose script has failed.
"""

import selectors
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial

from atoll.common.thread_pool import in_background
from atoll.learner.data.site_data import Answers, FollowerData, LeaderData, Waiting
from atoll.learner.ranks.group import send_to_all
from atoll.learner.ranks.messages import LateLeases, RankSocket, ReadersWait, ScriptFailed, frame_of
from atoll.protocol.site_link.frames import LinkLostError


def connect_leader(
    data: LeaderData, links: Mapping[int, RankSocket], on_failure: Callable[[ScriptFailed], None]
) -> Future[None]:
    """Let rank 0 serve the readers of the ranks behind these links.

    The result completes once `on_failure` has handled the first failure of a rank, or all links have ended.
    """

    def send(leases: Answers) -> None:
        send_to_all(links.values(), frame_of([LateLeases(leases)]))

    data.send_late_leases = send
    return in_background(partial(_receive_reports, data, links, on_failure))


def _receive_reports(
    data: LeaderData, links: Mapping[int, RankSocket], on_failure: Callable[[ScriptFailed], None]
) -> None:
    """Queue the ranks' reports until one fails or all links have ended. The step's boundary reports a lost rank."""
    with selectors.PollSelector() as selector:
        for link in links.values():
            selector.register(link.sock, selectors.EVENT_READ, link)
        while selector.get_map():
            for key, _ in selector.select():
                message = _next_message(key.data)
                if isinstance(message, ReadersWait):
                    data.waiting_reports.append((message.rank, message.waiting))
                elif isinstance(message, ScriptFailed):
                    on_failure(message)
                    return
                else:
                    selector.unregister(key.fd)


def connect_follower(data: FollowerData, link: RankSocket, rank: int) -> None:
    """Let rank 0 serve this rank's readers."""

    def send(waiting: Waiting) -> None:
        send_to_all([link], frame_of([ReadersWait(rank, waiting)]))

    data.send_waiting = send
    in_background(partial(_receive_leases, data, link))


def _receive_leases(data: FollowerData, link: RankSocket) -> None:
    """Queue the leases until the link ends. No reader may wait after that."""
    try:
        while isinstance(message := _next_message(link), LateLeases):
            data.queue_leases(message.leases)
    finally:
        data.feeds.close_all()


def _next_message(link: RankSocket) -> object:
    """Return the next message; None if the link has ended."""
    try:
        [message] = link.receive()
    except LinkLostError:
        return None
    return message
