"""Learners that lease their data from the syncer's state machine, in virtual time. An answer takes one step."""

from __future__ import annotations

import contextlib
import heapq
import threading
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np

from atoll.learner.data import site_data
from atoll.learner.data.leases import ReaderSetup
from atoll.learner.data.rank_data import RankData
from atoll.learner.data.reader_watch import ReaderWatch
from atoll.learner.data.site_data import Answers, FollowerData, LeaderData
from atoll.learner.machine.shared_files import FeedState
from atoll.learner.pytorch.data.order import DataOrder
from atoll.learner.pytorch.data.stream_files import chain_of
from atoll.protocol.data_messages import DataGranted, Piece
from atoll.protocol.messages import Leave, Timings
from atoll.protocol.problems import Problem
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.site_link.agent_messages import MessageReceived
from atoll.storage.tape.records import DataPlanLine, NoticeLine, ProblemsLine
from tests.support.syncer_bench import Bench

WAIT_S = 1.0
"""Virtual time that passes with each poll of a waiting reader, while its site is offline."""
# Each session is (start time, duration of a step, time of its kill).
SESSION_PLANS = {
    "one": [(0, 1, np.inf)],
    "three": [(0, 1, np.inf)] * 3,
    "unequal": [(0, 1, np.inf), (0, 2, np.inf), (0, 3, np.inf)],
    "late": [(0, 1, np.inf), (0, 1, np.inf), (110, 1, np.inf)],
    "killed": [(0, 1, np.inf), (0, 1, np.inf), (0, 1, 63), (90, 1, np.inf)],
}


class Site:
    """A learner. make(): returns a rank's loader. peers: ranks that share each batch."""

    def __init__(self, fleet: Fleet, make: Callable[[], Any], ranks: int = 1, peers: int = 1) -> None:
        self.fleet = fleet
        self.name = f"s{len(fleet.sites)}"
        self.is_online = True
        self.counters = fleet.bench.counters(0)
        """The counters of its newest report. A `Leave` with lower ones would be a fault."""
        fleet.sites.append(self)
        with fleet.lock:
            fleet.bench.join(self.name)
        self._inbox: list[Any] = []
        firsts = {n: deque[tuple[Answers, int]]() for n in range(1, ranks * peers)}
        setup = ReaderSetup("r", ranks=ranks, **fleet.setup)
        client = SimpleNamespace(
            lock=fleet.lock, send=self._send, wait=self._wait, receive=self._receive, flush=list, put_back=list
        )
        self.leader = LeaderData(setup._replace(has_one_process=not firsts), client)
        self._followers = [FollowerData(setup._replace(rank=n // peers), queue.popleft) for n, queue in firsts.items()]
        if self._followers:
            self.leader.send_first = lambda *first: [queue.append(first) for queue in firsts.values()]
        self._connect_readers()
        self._watches: list[ReaderWatch] = []
        seed = len(fleet.sites)
        self.orders = [
            DataOrder(leases, seed=lambda: seed, epochs=lambda: fleet.epochs)
            for leases in (self.leader, *self._followers)
        ]
        self.loops: list[Any] = []
        self.read(make)

    @property
    def ranks(self) -> list[RankData]:
        return [self.leader, *self._followers]

    def _connect_readers(self) -> None:
        """Replace the ranks' links for waiting readers. A follower's reader also does the work of rank 0's thread."""

        def send_late_leases(answers: Answers) -> None:
            for follower in self._followers:
                follower.queue_leases(answers)

        def serve_waiting(rank: int, states: list[FeedState]) -> None:
            follower = self._followers[rank - 1]
            FollowerData._serve_waiting(follower, states)
            self.leader.serve_waiting_readers()
            follower.feeds.install()

        self.leader.send_late_leases = send_late_leases
        for rank, follower in enumerate(self._followers, 1):
            follower.send_waiting = lambda waiting, rank=rank: self.leader.waiting_reports.append((rank, waiting))
            follower._serve_waiting = partial(serve_waiting, rank)

    def read(self, make: Callable[[], Any], verify: bool = True) -> None:
        """Switch to another loader."""
        for loop in self.loops:
            loop.close()
        loaders = [make() for _ in self.orders]
        by_epoch = bool(self.fleet.epochs)
        self.loops = [
            order.batches(each, by_epoch=by_epoch, verify=verify, by=self.fleet.by)
            for order, each in zip(self.orders, loaders, strict=True)
        ]
        if any(getattr(part, "num_workers", 0) for part in chain_of(loaders[0])):
            self.watch_readers()

    def watch_readers(self) -> None:
        """Serve readers in other processes. Only loaders with workers need these threads, which `close` ends."""
        if not self._watches:
            self._watches = [ReaderWatch(data) for data in self.ranks]
            for watch in self._watches:
                watch.start()

    def _send(self, item: Any) -> None:
        if self.is_online:
            sent = self.fleet.bench.sent[self.fleet.bench.streams[self.name]]
            before = len(sent)
            self.fleet.bench.receive_from(self.name, item.message)
            self._inbox += [message for message in sent[before:] if isinstance(message, DataGranted)]

    def _wait(self, timeout_s: float) -> list[MessageReceived]:
        has_lease = any(any(answer.leases) for answer in self._inbox)
        if not has_lease and isinstance(site_data.time, SimpleNamespace):
            site_data.time.s += timeout_s
        if self.leader.steps > 0:
            self.fleet.waits += 1
        inbox = self._inbox
        self._inbox = []
        return [MessageReceived(message, 0) for message in inbox]

    def _receive(self) -> list[MessageReceived]:
        is_silent = not self.is_online and not self.leader.requests.is_unreachable(site_data.time.monotonic_ns())
        return self._wait(WAIT_S if is_silent else 0.0)

    def step(self) -> list[Any]:
        """Return the batch of each rank."""
        batches = [next(loop) for loop in self.loops]
        with contextlib.ExitStack() as locks:
            for data in (*self._followers, self.leader):
                locks.enter_context(data.lock)
            self._pass_boundary()
        return batches

    def _pass_boundary(self) -> None:
        for answer in self._inbox:
            self.leader.receive(answer)
        self._inbox = []
        for rank, follower in enumerate(self._followers, 1):
            follower.record_step()
            states, offsets, _ = follower.feeds.report(follower.steps, site_data.time.monotonic())
            self.leader.record_other_ranks({rank: states}, {rank: offsets} if offsets else {})
        self.leader.record_step()
        answers = self.leader.take_answers()
        for follower in self._followers:
            follower.follow(answers)
        self.fleet.passes += self.leader.take_passes()

    def poll(self) -> None:
        """Poll for leases, as a learner does while it waits for its data."""
        self.leader.poll()
        for item in self._wait(0):
            self.leader.receive(item.message)

    def rows(self, steps: int = 1) -> list[int]:
        """Return the rows of some steps."""
        batches = (batch for _ in range(steps) for batch in self.step())
        return [int(row) for batch in batches for row in (batch["row"] if isinstance(batch, dict) else batch)]

    def stop(self) -> None:
        """End the session as planned, as after SIGTERM."""
        with self.fleet.lock:
            read = self.leader.files.unconfirmed_offsets()
        self._leave(read)

    def kill(self) -> None:
        """End the session without a final report on its data."""
        self._leave(())

    def _leave(self, read: tuple[Piece, ...]) -> None:
        leave = Leave(Reason(ReasonCode.LEFT), self.counters, Timings(), read=read)
        with self.fleet.lock:
            self.is_online = False
            self.fleet.bench.receive_from(self.name, leave)
        self.close()

    def close(self) -> None:
        """End the loaders' workers."""
        for watch in self._watches:
            watch.stop()
        for loop, order in zip(self.loops, self.orders, strict=True):
            loop.close()
            order.close_files()


class Fleet:
    """A run. sites: the number with which it begins. epochs: its length, or 0."""

    def __init__(self, sites: int = 1, epochs: float = 0.0) -> None:
        self.bench = Bench(learners=sites)
        self.lock = threading.RLock()
        """The lock of all sites' first ranks, whose threads share the syncer."""
        self.epochs = epochs
        self.sites: list[Site] = []
        self.passes = 0.0
        self.waits = 0
        self.setup: dict[str, Any] = {}
        """Further fields of each rank's `ReaderSetup`."""
        self.by: Any = None
        """The argument `by` of all sites."""

    @property
    def notices(self) -> list[str]:
        return [line.text for line in self.bench.written(NoticeLine)]

    @property
    def problems(self) -> list[Problem]:
        """The lasting problems that the status shows."""
        lines = self.bench.written(ProblemsLine)
        return list(lines[-1].problems) if lines else []

    def confirm_data(self, *setters: str) -> None:
        """Let the next of these sites set the run's data, as the owner's command does."""
        context = self.bench.core._ctx
        context.write(DataPlanLine(context.now_ns, context.data.plan._replace(setters=setters)))

    def train(self, make: Callable[[], Any], plans: list[tuple[int, int, float]], **site: int) -> Counter[int]:
        """Return how often each row was trained on. plans: one value of SESSION_PLANS."""
        due = [(start, index) for index, (start, *_) in enumerate(plans)]
        rows = Counter()
        running = {}
        heapq.heapify(due)
        while self.passes < self.epochs - 1e-9:
            now, index = heapq.heappop(due)
            if index not in running:
                running[index] = Site(self, make, **site)
            _, step_time, killed_at = plans[index]
            if now >= killed_at:
                running[index].kill()
                continue
            rows.update(running[index].rows())
            heapq.heappush(due, (now + step_time, index))
        for site in running.values():
            site.close()
        return rows
