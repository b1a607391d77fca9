"""Rank 0: runs the state machine and the agent, and sends the others their orders.

A step costs one round trip through the tree of relay.py. Each rank reports its batch and which of its updates are
ready. Rank 0 decides as any learner does, and answers with all orders of this boundary, which it then carries out
itself too. Only a learner that waits anyway, at its start and its end, exchanges more.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import partial

import numpy as np

from atoll.errors import RankError, RunError
from atoll.learner.arguments import JoinArguments
from atoll.learner.exchange.departure import PLANNED_EXIT, Departure
from atoll.learner.exchange.driver import BoundaryStatus, Driver
from atoll.learner.exchange.host_memory import check_host_memory
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.join import PreparedJoin, prepare_join, start_driver
from atoll.learner.machine.events import End
from atoll.learner.process.connection import Connection
from atoll.learner.process.signals import Termination
from atoll.learner.ranks.base_parts import signatures_of
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.feed_links import connect_leader
from atoll.learner.ranks.group import RankGroup, check_same_skips
from atoll.learner.ranks.group_executor import GroupExecutor
from atoll.learner.ranks.machine_memory import bytes_by_machine
from atoll.learner.ranks.messages import (
    LEFT_ALONE,
    Failed,
    FirstLeases,
    Leaving,
    MemoryNeeded,
    NextStep,
    Over,
    RankBatch,
    RankStep,
    ScriptFailed,
    SessionStart,
    StillWaiting,
)
from atoll.learner.ranks.model import RankModel
from atoll.learner.ranks.rendezvous import Connections, check_agreement, common_options
from atoll.learner.ranks.routes import busiest_values, routes_of
from atoll.learner.ranks.union import assign_roles
from atoll.method.weight_decay import StepDecay
from atoll.protocol.config import RunConfig
from atoll.protocol.hyperparameters import combined
from atoll.protocol.messages import Report, SiteNetwork
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.tensors.layout import PAYLOAD_BYTES, Layout

FAILURE_WAIT_S = 2.0
"""Longest wait for the error of a lost rank. Its other links, or its collectives, may end before that arrives."""


class LeaderRank:
    """The `Rank` of rank 0: a driver that steps once for all ranks. Creating it joins the run."""

    def __init__(self, create: Callable[[], RankModel], arguments: JoinArguments, connections: Connections) -> None:
        self._connections = connections
        self._group = RankGroup(connections.links)
        self._failure_watch: Future[None] | None = None
        with self._sharing_errors():
            self.local = create()
            prepared = self._distribute_roles(arguments)
            self._driver: Driver = start_driver(
                self.local.backend, prepared, self._attach, self._check_memory, self._check_ranks
            )
            with self._driver.boundary():
                self._end_boundary(None)
        driver = self._driver
        self.settings = driver.settings
        self.plan = driver.plan
        self.timers = driver.timers
        self.interrupt = driver.interrupt
        self.data = driver.data
        self.report_hooks = driver.report_hooks
        self.report_hooks.append(self._add_site_network)
        self.termination = driver.termination
        self.data.setup = self.data.setup._replace(ranks=self._roles[0].data_ranks, has_one_process=False)
        self.data.send_first = lambda leases, identity: self._group.send(FirstLeases(leases, identity))
        self._failure_watch = connect_leader(self.data, connections.feed_links, self._leave_after_failure)
        self._executor.own.sampler.record_baseline()

    def _distribute_roles(self, arguments: JoinArguments) -> PreparedJoin:
        """Combine what all ranks hold into one model, and send each its role and its route."""
        introductions = self._group.answers()
        holdings = [self.local.holding, *(other.holding for other in introductions)]
        self._roles = assign_roles(holdings)
        role = self._roles[0]
        # Nodes with disks of their own may have found different checkpoints.
        resumed_step = max(rank.resumed_step for rank in (arguments, *introductions))
        arguments = replace(arguments, resumed_step=resumed_step)
        stated = combined([rank.hyperparameters for rank in (self.local.traits, *introductions)])
        traits = self.local.traits._replace(hyperparameters=stated)
        base = signatures_of(part for holding in holdings for part in holding.base)
        prepared = prepare_join(role.tensors, arguments, optimizer=traits, data_ranks=role.data_ranks, base=base)
        check_agreement([common_options(prepared, arguments), *(other.options for other in introductions)])
        blocks = [role.blocks for role in self._roles]
        self._routes = routes_of(blocks, self._connections.machines)
        self._group.scatter(list(zip(self._roles[1:], self._routes[1:], strict=True)))
        self._group.close()
        self._connections.use_trees()
        self._group = RankGroup(self._connections.links)
        self._connections.open_route(self._routes[0])
        return prepared

    def _check_memory(self, layout: Layout, settings: RunConfig) -> int:
        """Let each machine check the memory of all its ranks. Returns the bytes that this machine needs."""
        machines = self._connections.machines
        blocks = [role.blocks for role in self._roles]
        needed_bytes = bytes_by_machine(layout, settings, self._routes, blocks, machines)
        check_host_memory(needed_bytes[machines[0]])
        self._group.send(MemoryNeeded(needed_bytes))
        self._group.answer()
        return needed_bytes[machines[0]]

    def _count_round_values(self, layout: Layout) -> None:
        """Count what the busiest machine moves per round. The run may have left out frozen parameters."""
        names = {tensor.name for tensor in layout.tensors()}
        blocks = [tuple(block for block in role.blocks if block.name in names) for role in self._roles]
        count_values = partial(busiest_values, self._routes, blocks, self._connections.machines)
        self._plain_round_values = count_values(is_quantized=False)
        self._quantized_round_values = count_values(is_quantized=True)

    def _add_site_network(self, report: Report) -> Report:
        """Add the measured rate between this learner's machines, and what the busiest one moves per round."""
        round_values = self._quantized_round_values if self._executor.is_quantized else self._plain_round_values
        round_bytes = round_values * PAYLOAD_BYTES[self.settings.payload]
        return replace(report, site_network=SiteNetwork(self._connections.network_bytes_per_s, round_bytes))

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
        )
        self._group.send(session_start, descriptors=(memory.fd,))
        self._group.memory = memory
        self._count_round_values(layout)
        share = Share(layout, self._roles[0].blocks)
        replicas = self._connections.replicas
        self.local.attach(share, settings, welcome.plan, memory, constants, leads=True, replicas=replicas)
        self._connections.serve(layout, settings.payload, memory)
        background = RankGroup(self._connections.background_links)
        self._executor = GroupExecutor(self._group, background, self.local, replicas, timers)
        return self._executor

    @property
    def status(self) -> BoundaryStatus:
        return self._driver.status

    def step(self, tokens: int, loss: float | None, skipped: bool, decay: StepDecay) -> End | None:
        with self._sharing_errors():
            others = self._receive_steps(skipped)
            own_batch = RankBatch(self._roles[0].data_rank, tokens, loss)
            total_tokens, total_loss = total_of([own_batch, *others.batches])
            with self._driver.boundary():
                self._executor.record_ready(others.ready_updates)
                end = self._driver.step(total_tokens, total_loss, skipped, {**others.decay, **decay})
                self._end_boundary(end)
        return end

    def hand_over(self, departure: Departure = PLANNED_EXIT) -> End:
        with self._sharing_errors():
            try:
                answer = self._group.answer(departure.ranks_wait_s)
            except TimeoutError:
                raise RunError(LEFT_ALONE) from None
            if not isinstance(answer, Leaving):
                raise RunError(LEFT_ALONE)
            has_trained_weights = departure.has_trained_weights and answer.has_trained_weights
            with self._driver.boundary():
                self._executor.synchronize()
                end = self._driver.hand_over(departure._replace(has_trained_weights=has_trained_weights))
                self._end_boundary(end)
        return end

    def _leave_after_failure(self, failure: ScriptFailed) -> None:
        """Leave the run with another rank's error. The training thread may hang in a collective until it is killed."""
        self._driver.abort(failure.error())

    def _wait_for_failure(self) -> None:
        if self._failure_watch is not None:
            wait([self._failure_watch], FAILURE_WAIT_S)
            self._failure_watch = None

    def close(self, reason: Reason) -> None:
        if reason.code is ReasonCode.RANK_LOST:
            self._wait_for_failure()
        # The other ranks no longer take orders, so this one can save the model only if it holds all of it.
        self._driver.rescuer = self._executor.own if self.local.share.uploads_all else None
        with contextlib.closing(self._group), contextlib.closing(self._connections):
            self._driver.close(reason)

    def _receive_steps(self, skipped: bool) -> RankStep:
        """Wait for the other ranks' reports of this step, and process their shutdown deadlines and feeds."""
        with self.timers.timed("ranks"):
            others = self._group.answer()
        if not isinstance(others, RankStep):
            raise RunError(LEFT_ALONE)
        if others.shutdown_timeout_s is not None:
            self._driver.termination.request(others.shutdown_timeout_s)
        check_same_skips([skipped, others.skipped])
        self.data.record_other_ranks(others.feeds, others.offsets)
        return others

    def _check_ranks(self, termination: Termination) -> None:
        """Contact all ranks during a long wait. That keeps their launchers from seeing a hang, and finds lost ranks."""
        self._group.send(StillWaiting())
        answer = self._group.answer()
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
            if isinstance(error, RankError) and not error.origin:
                self._wait_for_failure()
            self._group.send(Failed.of(error))
            self._group.close()
            self._connections.close()
            raise


def total_of(batches: Sequence[RankBatch]) -> tuple[int, float | None]:
    """Return a step's tokens and mean loss over all ranks. A batch that several ranks share counts once."""
    # All ranks wait for this in every step, and there may be hundreds.
    data_ranks = np.array([batch.data_rank for batch in batches])
    tokens = np.array([batch.tokens for batch in batches])
    batch_tokens = np.zeros(data_ranks.max() + 1, np.int64)
    np.maximum.at(batch_tokens, data_ranks, tokens)
    # Only the last pipeline stage has a loss.
    has_loss = np.array([batch.loss is not None for batch in batches]) & (tokens > 0)
    if not has_loss.any():
        return int(batch_tokens.sum()), None
    losses = np.array([batch.loss or 0.0 for batch in batches])[has_loss]
    data_ranks = data_ranks[has_loss]
    tokens = tokens[has_loss]
    share_of_batch = tokens / np.bincount(data_ranks, tokens)[data_ranks]
    weights = share_of_batch * batch_tokens[data_ranks]
    with np.errstate(all="ignore"):  # The driver reports a loss that is not finite.
        loss = np.dot(losses, weights / weights.sum())
    return int(batch_tokens.sum()), float(loss)
