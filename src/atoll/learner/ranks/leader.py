"""Rank 0: runs the state machine and the agent, and sends the others their orders.

A step costs one message from each rank and one to it. A rank reports its batch and which of its copies are ready. Rank
0 decides as any learner does, and answers with all orders of this boundary, which it then carries out itself too. Only
a learner that waits anyway, at its start and its end, exchanges more.
"""

from __future__ import annotations

import contextlib
import logging
import math
import selectors
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import replace
from typing import Any

from atoll.errors import RankError, RunError
from atoll.learner.action_executor import DONE, ActionExecutor, PendingCopy
from atoll.learner.arguments import JoinArguments
from atoll.learner.driver import BoundaryStatus, Driver
from atoll.learner.join import PreparedJoin, prepare_join, start_driver
from atoll.learner.machine.events import Captured, CaptureSeed, CopyOut, End, ModelAction, UpdateApplied
from atoll.learner.process.connection import Connection
from atoll.learner.process.signals import Termination
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.messages import (
    IF_IT_HANGS,
    LEAVE_WAIT_S,
    LEFT_ALONE,
    LONG_WAIT_S,
    RESTART_RANKS,
    CopyProgress,
    EndCopies,
    Failed,
    FirstLeases,
    Leaving,
    NextStep,
    Over,
    RankSocket,
    RankStep,
    ReportCopies,
    SessionStart,
    StillWaiting,
    frame_of,
)
from atoll.learner.ranks.model import RankModel
from atoll.learner.ranks.rank_executor import Order, RankExecutor
from atoll.learner.ranks.rendezvous import Connections, check_agreement, common_options
from atoll.learner.ranks.replica_check import ReplicaCheck
from atoll.learner.ranks.routes import routes_of
from atoll.learner.ranks.union import assign_roles
from atoll.learner.step_timers import Timers
from atoll.learner.step_values import mean_loss
from atoll.method.weight_decay import StepDecay
from atoll.protocol.agent_pipe import AgentCost
from atoll.protocol.reasons import Reason
from atoll.protocol.shared_memory import SharedMemory
from atoll.protocol.site_link.frames import LinkLostError

_log = logging.getLogger("atoll")


class RankGroup:
    """Links from the leader to the other ranks of its learner."""

    def __init__(self, links: Sequence[RankSocket]) -> None:
        self.memory: SharedMemory | None = None
        """Set once the learner has an agent, which reports long waits to the syncer."""
        self._links = links
        self._selector = selectors.DefaultSelector()
        for rank, link in enumerate(self._links, 1):
            self._selector.register(link.sock, selectors.EVENT_READ, rank)

    def send(self, *messages: Any, descriptors: tuple[int, ...] = ()) -> None:
        """Send the same messages to all ranks. One that is gone is noticed when it does not answer."""
        frame = frame_of(messages)
        for link in self._links:
            try:
                link.send_frame(frame, descriptors)
            except LinkLostError:
                continue

    def scatter(self, messages: Sequence[Sequence[Any]]) -> None:
        """Send each rank its own messages."""
        for link, own in zip(self._links, messages, strict=True):
            with contextlib.suppress(LinkLostError):
                link.send_frame(frame_of(own))

    def answers(self, timeout_s: float | None = None) -> list[Any]:
        """Return one answer per rank, in order.

        Raises the error of a rank that failed, RankError if one is gone, and TimeoutError after `timeout_s` of silence.
        """
        found: dict[int, Any] = {}
        while len(found) < len(self._links):
            readable = self._selector.select(LONG_WAIT_S if timeout_s is None else timeout_s)
            if not readable:
                if timeout_s is not None:
                    raise TimeoutError
                readable = self._explain_and_wait(found)
            for key, _ in readable:
                rank = key.data
                found[rank] = _receive_answer(self._links[rank - 1], rank)
        return [found[rank] for rank in sorted(found)]

    def _explain_and_wait(self, answered: Container[int]) -> list[tuple[selectors.SelectorKey, int]]:
        """Name a missing rank in the log and in the run's status, until some rank answers."""
        missing = [rank for rank in range(1, len(self._links) + 1) if rank not in answered]
        others = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        _log.warning(
            "rank 0 has waited %.0f s for rank %d%s; every rank must call join, and learner.step equally often; %s",
            LONG_WAIT_S,
            missing[0],
            others,
            IF_IT_HANGS,
        )
        if self.memory is None:
            return self._selector.select()
        self.memory.awaited_rank = missing[0]
        try:
            return self._selector.select()
        finally:
            self.memory.awaited_rank = None

    def close(self) -> None:
        """Stop watching the links."""
        self._selector.close()


def _receive_answer(link: RankSocket, rank: int) -> Any:
    try:
        [answer] = link.receive()
    except LinkLostError as error:
        raise RankError(f"rank {rank} of this learner ended; {RESTART_RANKS}") from error
    if isinstance(answer, Failed):
        raise answer.error(f"rank {rank}")
    return answer


class GroupExecutor(ActionExecutor):
    """Collects the actions of a boundary as orders for all ranks. `own` carries them out on rank 0."""

    def __init__(self, group: RankGroup, own: RankExecutor, timers: Timers) -> None:
        super().__init__(self._collect, timers, async_copies=True)
        self._group = group
        self.own = own
        self._replicas = ReplicaCheck()
        self._orders: list[Order] = []
        self._ready = 0

    def _collect(self, action: ModelAction) -> PendingCopy:
        self._orders.append(action)
        return DONE

    def start(self, action: ModelAction) -> None:
        super().start(action)
        if isinstance(action, CaptureSeed | CopyOut):  # The agent reads the result at once.
            self.synchronize()

    @property
    def ready(self) -> int:
        """Number of copies, from the oldest on, that all ranks have reported as ready."""
        return self._ready

    def end(self, count: int) -> list[Captured | UpdateApplied]:
        """End the `count` oldest copies on all ranks. Waits for the ranks only if some copies are not ready."""
        if count:
            self._orders.append(EndCopies(count))
            self._ready -= count
        if self._ready < 0:
            self.synchronize()
        events = super().end(count)
        for event in events:
            if isinstance(event, Captured):
                self._replicas.forget_oldest_capture()
        return events

    def drop_copies(self) -> None:
        self.own.drop_copies()

    def send_orders(self, last: Any) -> None:
        """Send the collected orders, followed by `last`, and carry them out on this rank."""
        orders = self._orders
        self._orders = []
        self._group.send(*orders, last)
        for order in orders:
            self.own.execute(order)

    def receive(self, others: Sequence[CopyProgress]) -> None:
        """Process the progress of the other ranks. Raises ConfigError if replicas differ."""
        reports = [self.own.progress(), *others]
        for rank, report in enumerate(reports):
            self._replicas.add(rank, report.samples)
        self._ready = min(report.ready for report in reports)

    def synchronize(self) -> None:
        """Send the collected orders, and wait until all ranks have carried them out."""
        self.send_orders(ReportCopies())
        with self._timers.timed("ranks"):
            others = self._group.answers()
        self.receive(others)


class LeaderRank:
    """The `Rank` of rank 0: a driver that steps once for all ranks. Creating it joins the run."""

    def __init__(self, create: Callable[[], RankModel], arguments: JoinArguments, connections: Connections) -> None:
        self._connections = connections
        self._group = RankGroup(connections.links)
        with self._sharing_errors():
            self.local = create()
            prepared = self._distribute_roles(arguments)
            self.accumulation = prepared.share.accumulation
            self._driver: Driver = start_driver(self.local.backend, prepared, self._attach, self._check_ranks)
            self._end_boundary(None)
        driver = self._driver
        self.settings = driver.settings
        self.plan = driver.plan
        self.timers = driver.timers
        self.interrupt = driver.interrupt
        self.data = driver.data
        self.report_hooks = driver.report_hooks
        self.termination = driver.termination
        self.data.ranks = self._roles[0].data_ranks
        self.data.has_one_process = False
        self.data.send_first = lambda leases, identity: self._group.send(FirstLeases(leases, identity))
        self._executor.own.sampler.record_baseline()

    def _distribute_roles(self, arguments: JoinArguments) -> PreparedJoin:
        """Combine what all ranks hold into one model, and send each its role and its route."""
        introductions = self._group.answers()
        self._roles = assign_roles([self.local.holding, *(other.holding for other in introductions)])
        role = self._roles[0]
        # Nodes with disks of their own may have found different checkpoints.
        resumed_step = max(rank.resumed_step for rank in (arguments, *introductions))
        arguments = replace(arguments, resumed_step=resumed_step)
        prepared = prepare_join(role.tensors, arguments, optimizer=self.local.traits, data_ranks=role.data_ranks)
        check_agreement([common_options(prepared, arguments), *(other.options for other in introductions)])
        routes = routes_of([role.blocks for role in self._roles], self._connections.machines)
        self._group.scatter(list(zip(self._roles[1:], routes[1:], strict=True)))
        self._connections.open_route(routes[0])
        return prepared

    def _attach(self, connection: Connection, timers: Timers) -> GroupExecutor:
        """Prepare this rank's part of the model, and send the session to the others."""
        welcome = connection.welcome
        settings = connection.settings
        layout = connection.layout
        memory = connection.client.memory
        constants = dict(welcome.constants)
        session_start = SessionStart(
            connection.setup.name,
            welcome.generation,
            dict(welcome.settings),
            welcome.plan,
            constants,
            self.accumulation,
        )
        self._group.send(session_start, descriptors=(memory.fd,))
        self._group.memory = memory
        share = Share(layout, self._roles[0].blocks)
        self.local.attach(share, settings, welcome.plan, memory, constants, leads=True)
        self._connections.serve(layout, settings.payload, memory)
        self._executor = GroupExecutor(self._group, RankExecutor(self.local, timers), timers)
        return self._executor

    @property
    def status(self) -> BoundaryStatus:
        return self._driver.status

    def step(self, tokens: int, loss: float | None, skipped: bool, decay: StepDecay) -> End | None:
        with self._sharing_errors():
            others = self._receive_steps(skipped)
            batches = [(tokens, loss)]
            all_decay = {}
            for other in others:
                batches.append((other.tokens, other.loss if other.finite else math.nan))
                all_decay.update(other.decay)
            all_decay.update(decay)
            total_tokens, total_loss = total_of(batches, [role.data_rank for role in self._roles])
            end = self._driver.step(total_tokens, total_loss, skipped, all_decay)
            self._end_boundary(end)
        return end

    def hand_over(self) -> End:
        with self._sharing_errors():
            try:
                answers = self._group.answers(LEAVE_WAIT_S)
            except TimeoutError:
                raise RunError(LEFT_ALONE) from None
            if not all(isinstance(answer, Leaving) for answer in answers):
                raise RunError(LEFT_ALONE)
            self._executor.synchronize()
            end = self._driver.hand_over()
            self._end_boundary(end)
        return end

    def close(self, reason: Reason) -> AgentCost | None:
        # The other ranks no longer take orders, so this one can save the model only if it holds all of it.
        self._driver.rescuer = self._executor.own if self.local.share.uploads_all else None
        with contextlib.closing(self._group), contextlib.closing(self._connections):
            return self._driver.close(reason)

    def _receive_steps(self, skipped: bool) -> list[RankStep]:
        """Wait for the other ranks' reports of this step, and process their shutdown deadlines, feeds and copies."""
        with self.timers.timed("ranks"):
            steps: list[RankStep] = self._group.answers()
        for step in steps:
            if not isinstance(step, RankStep):
                raise RunError(LEFT_ALONE)
            if step.shutdown_timeout_s is not None:
                self._driver.termination.request(step.shutdown_timeout_s)
            if step.skipped != skipped:
                raise RunError(
                    "skipped= differs between the ranks of this learner, and so do their models now; pass the "
                    "scaler's result after averaging the gradients"
                )
        for rank, step in enumerate(steps, 1):
            self.data.files.update(step.feeds, rank)
        self._executor.receive([step.progress for step in steps])
        return steps

    def _check_ranks(self, termination: Termination) -> None:
        """Contact all ranks during a long wait. That keeps their launchers from seeing a hang, and finds lost ranks."""
        self._group.send(StillWaiting())
        for answer in self._group.answers():
            if answer.shutdown_timeout_s is not None:
                termination.request(answer.shutdown_timeout_s)

    def _end_boundary(self, end: End | None) -> None:
        """Let all ranks carry out their orders, and then train their next step or end."""
        if end is None:
            self._executor.send_orders(NextStep(self.status, self._driver.data.take_answers()))
        else:
            self._executor.send_orders(Over(end, self.status))

    @contextlib.contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        """Make the other ranks raise an exception of this block too."""
        try:
            yield
        except BaseException as error:
            self._group.send(Failed.of(error))
            self._group.close()
            self._connections.close()
            raise


def total_of(batches: Sequence[tuple[int, float | None]], data_ranks: Sequence[int]) -> tuple[int, float | None]:
    """Return a step's tokens and mean loss over all ranks. A batch that several ranks share counts once."""
    tokens: dict[int, int] = {}
    losses: dict[int, list[tuple[int, float]]] = {}
    for (count, loss), data_rank in zip(batches, data_ranks, strict=True):
        tokens[data_rank] = max(tokens.get(data_rank, 0), count)
        if count and loss is not None:  # In a pipeline, only the last stage has a loss.
            losses.setdefault(data_rank, []).append((count, loss))
    batch_losses = []
    for data_rank, reported in losses.items():
        batch_loss = mean_loss(reported)
        if batch_loss is not None:
            batch_losses.append((tokens[data_rank], batch_loss))
    return sum(tokens.values()), mean_loss(batch_losses)
