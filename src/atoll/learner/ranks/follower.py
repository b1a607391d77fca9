"""The other ranks: report to rank 0 and carry out its orders."""

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from atoll.common.script_events import ActivityReporter, RunPaused, report_event
from atoll.common.thread_pool import BackgroundQueue, in_background
from atoll.errors import RunError
from atoll.learner.arguments import JoinArguments
from atoll.learner.data.reader_watch import ReaderWatch
from atoll.learner.data.site_data import Answers, FollowerData, setup_of
from atoll.learner.exchange.departure import PLANNED_EXIT, Departure
from atoll.learner.exchange.driver import BoundaryStatus
from atoll.learner.exchange.host_memory import check_host_memory
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.join import prepare_join
from atoll.learner.machine.events import End
from atoll.learner.process.learner_log import ACTIVITY_EVERY_S
from atoll.learner.process.signals import DeferredInterrupt, Termination
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.feed_links import connect_follower
from atoll.learner.ranks.group import rank_ended, send_to_all
from atoll.learner.ranks.messages import (
    IF_IT_HANGS,
    LEFT_ALONE,
    LONG_WAIT_S,
    Failed,
    FirstLeases,
    Introduction,
    Leaving,
    MemoryChecked,
    MemoryNeeded,
    NextStep,
    Over,
    RankBatch,
    RankSocket,
    RankStep,
    ReportUpdates,
    ScriptFailed,
    StillWaiting,
    UpdatesReady,
    frame_of,
)
from atoll.learner.ranks.model import RankModel
from atoll.learner.ranks.rank_executor import HAS_LEFT, RankExecutor, WaitForCapture
from atoll.learner.ranks.remote_ranks import RemoteBlocks
from atoll.learner.ranks.rendezvous import Connections, common_options
from atoll.learner.ranks.union import Role
from atoll.method.weight_decay import StepDecay
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Report, SessionId
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.site_link.frames import LinkLostError
from atoll.protocol.site_link.shared_memory import SharedMemory, plan_of

_log = logging.getLogger("atoll")


class FollowerRank:
    """The `Rank` of all ranks but the first. Creating it waits until the model holds the run's parameters."""

    def __init__(self, create: Callable[[], RankModel], arguments: JoinArguments, connections: Connections) -> None:
        self._connections = connections
        self.timers = Timers()
        self.interrupt = DeferredInterrupt()
        self.termination = Termination()
        self.report_hooks: list[Callable[[Report], Report]] = []
        """Never called, because only rank 0 reports to the syncer."""
        self._active_s = -math.inf
        self._has_shared_error = False
        self._activity = ActivityReporter()
        self._capture_reporter = BackgroundQueue("atoll-captures")
        # This stack closes the links if joining fails. Otherwise `close` inherits its callbacks.
        with contextlib.ExitStack() as self._resources, self._sharing_errors():
            self._resources.callback(connections.close)
            self._resources.callback(self._capture_reporter.close)
            self.local = create()
            prepared = prepare_join((), arguments, leads=False)
            options = common_options(prepared, arguments)
            stated = self.local.traits.hyperparameters
            self._send(Introduction(self.local.holding, options, arguments.resumed_step, stated))
            role, *route = map(self._raise_if_failed, self._receive())
            connections.use_trees()
            connections.open_route(*route)
            self._attach(role)
            setup = setup_of(self.settings)._replace(rank=role.data_rank, ranks=role.data_ranks)
            self.data = FollowerData(setup, self._first_leases)
            self.data.usage.choice = prepared.data_choice
            self._follow_orders("parameters")
            self._watch_readers()
            self._executor.sampler.record_baseline()
            self._resources = self._resources.pop_all()
        self.termination.watch()

    @property
    def _link(self) -> RankSocket:
        [link] = self._connections.links.values()
        return link

    @property
    def _background_link(self) -> RankSocket:
        [link] = self._connections.background_links.values()
        return link

    def _attach(self, role: Role) -> None:
        """Wait until rank 0 has joined the run, and connect this rank's blocks to the agent's memory."""
        self._data_rank = role.data_rank
        self._check_memory(self._wait_for_welcome())
        [message], descriptor = self._link.receive_with_descriptor()
        session_start = self._raise_if_failed(message)
        self.status = BoundaryStatus(SessionId(session_start.name, session_start.generation), steps=0)
        self.settings = RunConfig.from_dict(session_start.settings)
        self.plan = session_start.plan
        share = Share(self.settings.layout_of(role.tensors), role.blocks)
        memory = self._open_memory(share, descriptor)
        replicas = self._connections.replicas
        constants = session_start.constants
        self.local.attach(share, self.settings, self.plan, memory, constants, leads=False, replicas=replicas)
        self._executor = RankExecutor(
            self.local, self._connections.rank, replicas, self.timers, self._report_when_stored
        )
        self._resources.callback(self._executor.interrupt, RunError(HAS_LEFT))
        in_background(self._follow_background_orders)

    def _wait_for_welcome(self) -> MemoryNeeded:
        """Return the first message after the syncer has granted rank 0 a session."""
        [message] = self._receive()
        if isinstance(message, StillWaiting):
            report_event(RunPaused())
        while isinstance(message, StillWaiting):
            self._activity.report(was_merged=False)
            self._send(StillWaiting())
            [message] = self._link.receive()
        needed: MemoryNeeded = self._raise_if_failed(message)
        return needed

    def _check_memory(self, needed: MemoryNeeded) -> None:
        """Raise JoinError if this is the first rank of a machine that lacks the memory for all its ranks."""
        machines = self._connections.machines
        machine = machines[self._connections.rank]
        if machines.index(machine) == self._connections.rank:
            check_host_memory(needed.bytes_by_machine[machine])
        self._send(MemoryChecked())

    def _watch_readers(self) -> None:
        """Serve this rank's readers in the middle of a step from now on."""
        [link] = self._connections.feed_links.values()
        connect_follower(self.data, link, self._connections.rank)
        self._reader_watch = ReaderWatch(self.data)
        self._reader_watch.start()
        self._resources.callback(self._reader_watch.stop)

    def _follow_background_orders(self) -> None:
        """Begin the updates that rank 0 orders in the middle of a step, until the link ends."""
        try:
            while True:
                turn, *orders = map(self._raise_if_failed, self._background_link.receive())
                self._executor.execute(turn, orders)
        except LinkLostError:
            [parent] = self._connections.background_links
            self._executor.interrupt(rank_ended(parent))
        except Exception as error:
            self._executor.interrupt(error)

    def _report_when_stored(self, wait_for_capture: WaitForCapture) -> None:
        self._capture_reporter.submit(partial(self._report_capture, wait_for_capture))

    def _report_capture(self, wait_for_capture: WaitForCapture) -> None:
        """Send the result of a capture to rank 0, which passes an error on to all ranks."""
        try:
            self._background_link.send(wait_for_capture())
        except Exception as error:
            self._background_link.send(Failed.of(error))

    def _open_memory(self, share: Share, descriptor: int | None) -> SharedMemory | RemoteBlocks | None:
        """Map the agent's shared memory or, on another machine, return the network link to it. A secondary has none."""
        machines = self._connections.machines
        if machines[self._connections.rank] != machines[0]:
            return self._connections.remote
        assert descriptor is not None, "ranks on the agent's machine receive its memory"
        memory = SharedMemory(descriptor)
        self._resources.callback(memory.release)
        memory.grow(plan_of(share.whole, self.settings))
        self._connections.serve(share.whole, self.settings.payload, memory)
        return memory

    def step(self, tokens: int, loss: float | None, skipped: bool, decay: StepDecay) -> End | None:
        # With the lock, no report of a waiting reader overtakes this one, which may name a failure in its last pass.
        with self._sharing_errors(), self.data.lock:
            self._reader_watch.raise_errors()
            self.data.record_step()
            rank = self._connections.rank
            feeds = self.data.feeds.report(self.data.steps, time.monotonic())
            report = RankStep(
                batches=[RankBatch(self._data_rank, tokens, loss)],
                skipped=skipped,
                ready_updates=self._executor.ready_updates,
                feeds={rank: feeds.states} if feeds.states else {},
                offsets={rank: feeds.offsets} if feeds.offsets else {},
                shutdown_timeout_s=self.termination.left_s,
                decay=dict(decay),
            )
            self._send(report)
            return self._follow_orders("ranks")

    def hand_over(self, departure: Departure = PLANNED_EXIT) -> End:
        with self._sharing_errors():
            self._send(Leaving(departure.has_trained_weights))
            if not self._link.wait_readable(departure.ranks_wait_s):
                raise RunError(LEFT_ALONE)
            end = self._follow_orders("shutdown")
        assert end is not None
        return end

    def close(self, reason: Reason) -> None:
        is_preempted = self.termination.deadline_ns is not None
        if reason.code is ReasonCode.FAILED and not self._has_shared_error and not is_preempted:
            failure = ScriptFailed(self._connections.rank, reason.detail)
            send_to_all(self._connections.feed_links.values(), frame_of([failure]))
        self._executor.drop_copies()
        self._connections.close()  # Its threads read the shared memory, so they must end first.
        self._resources.close()
        self.termination.close()

    def _follow_orders(self, cause: str) -> End | None:
        """Carry out orders until the next step may be trained, or the learner has ended. `cause` names the wait."""
        while True:
            with self.timers.timed(cause):
                *orders, last = self._receive()
            if orders:
                turn, *orders = orders
                self._executor.execute(turn, orders)
            self._raise_if_failed(last)
            # FirstLeases arrives here if this rank has no loader, because rank 0 forwards its batches.
            if isinstance(last, NextStep | FirstLeases):
                self.data.follow(last.leases)
            match last:
                case NextStep():
                    self.status = last.status
                    self.termination.allow(last.status.stop_timeout_s)
                    self._report_activity()
                    return None
                case Over():
                    self.status = last.status
                    return last.end
                case StillWaiting():
                    self._report_activity()
                    self._send(StillWaiting(self.termination.left_s))
                case ReportUpdates():
                    self._send(UpdatesReady(self._executor.ready_updates))

    def _report_activity(self) -> None:
        """Show this node's launcher that the script does not hang. Rank 0 may have a different launcher."""
        if time.monotonic() >= self._active_s + ACTIVITY_EVERY_S:
            self._active_s = time.monotonic()
            self._activity.report(was_merged=self.status.has_merged)

    def _first_leases(self) -> tuple[Answers, int]:
        with self._sharing_errors():
            order = self._raise_if_failed(*self._receive())
        assert isinstance(order, FirstLeases)
        return order.leases, order.identity

    def _receive(self) -> list[Any]:
        self._log_long_wait()
        return self._link.receive()

    def _log_long_wait(self) -> None:
        if self._connections.is_first_follower_here and not self._link.wait_readable(LONG_WAIT_S):
            _log.warning("this rank has waited %.0f s for rank 0; see that rank's output; %s", LONG_WAIT_S, IF_IT_HANGS)

    def _send(self, message: Any) -> None:
        """Send a message to rank 0. A lost link is ignored here, because the next `_receive` reports the cause."""
        with contextlib.suppress(LinkLostError):
            self._link.send(message)

    @staticmethod
    def _raise_if_failed(message: Any) -> Any:
        if isinstance(message, Failed):
            raise message.error("rank 0")
        return message

    @contextlib.contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        """Send an exception of this block to rank 0, so that all ranks raise the same one."""
        try:
            yield
        except LinkLostError:
            [parent] = self._connections.links
            raise rank_ended(parent) from None  # The launcher would take the socket's error for the script's own.
        except Exception as error:
            self._has_shared_error = True
            self._send(Failed.of(error))
            raise
