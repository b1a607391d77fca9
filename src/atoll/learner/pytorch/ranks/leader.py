"""Rank 0: runs the state machine and the agent, and sends the others their actions.

At each boundary it receives the step of every rank, decides as any learner does, and releases them. All ranks carry out
an action together, each on its part of the model, before the agent receives the result.
"""

from __future__ import annotations

import contextlib
import math
import selectors
from collections.abc import Iterator, Sequence
from typing import Any

from atoll.errors import RunError
from atoll.learner.action_executor import ActionExecutor
from atoll.learner.driver import Driver, Status
from atoll.learner.join import Prepared, start_driver
from atoll.learner.machine.events import Captured, End, ModelAction, UpdateApplied
from atoll.learner.process.connection import Connection
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.ranks.blocks import share_of
from atoll.learner.pytorch.ranks.messages import (
    Begin,
    EndCopies,
    Failed,
    FirstRows,
    Link,
    LinkLostError,
    NextStep,
    Over,
    Stepped,
)
from atoll.learner.pytorch.ranks.remote_ranks import serve
from atoll.learner.pytorch.ranks.rendezvous import Connections, ranks_with_own_data
from atoll.learner.pytorch.ranks.replica_check import ReplicaCheck
from atoll.learner.step_timers import Timers
from atoll.learner.step_values import mean_loss
from atoll.protocol.agent_pipe import AgentCost
from atoll.tensors.layout import Layout


class RankGroup:
    """Links from the leader to the other ranks of its learner."""

    def __init__(self, links: Sequence[Link], blocks: Sequence[Link] = ()) -> None:
        """blocks: links that carry bytes, to ranks on other machines."""
        self._links = list(links)
        self.blocks = list(blocks)
        self.ready = 0
        """Number of copies that can end on all of them."""

    @property
    def count(self) -> int:
        """Number of ranks, with the leader."""
        return 1 + len(self._links)

    def send(self, order: Any, descriptors: tuple[int, ...] = ()) -> None:
        """Send a message to all. A rank that is gone is noticed when it does not answer."""
        for link in self._links:
            with contextlib.suppress(LinkLostError):
                link.send(order, descriptors)

    def answers(self) -> list[Any]:
        """Return one answer per rank, in order. Raises the error of a rank that failed, RunError if one is gone."""
        found: dict[int, Any] = {}
        with selectors.DefaultSelector() as selector:
            for index, link in enumerate(self._links):
                selector.register(link.sock, selectors.EVENT_READ, index)
            while len(found) < len(self._links):
                for key, _ in selector.select():
                    found[key.data] = self._answer(key.data)
                    selector.unregister(key.fileobj)
        return [found[index] for index in range(len(self._links))]

    def _answer(self, index: int) -> Any:
        try:
            answer = self._links[index].receive()
        except LinkLostError as error:
            raise RunError(
                f"rank {index + 1} of this learner ended; start all its ranks again (torchrun --max-restarts does)"
            ) from error
        if isinstance(answer, Failed):
            raise answer.error(f"rank {index + 1}")
        return answer

    def close(self) -> None:
        """Close all links, which ends the other ranks."""
        for link in (*self._links, *self.blocks):
            link.close()


class GroupExecutor(ActionExecutor):
    """Carries out every action on all ranks at once, each on its own part of the model."""

    def __init__(self, group: RankGroup, local: LocalModel, layout: Layout, timers: Timers) -> None:
        super().__init__(local.begin, timers, async_copies=local.backend.gpu_copies is not None or bool(group.blocks))
        self._group = group
        self._replicas = ReplicaCheck(local.backend.model, layout)

    def do(self, action: ModelAction) -> None:
        self._group.send(action)
        super().do(action)
        checksum = self._replicas.checksum(action)
        for rank, other in enumerate(self._answers(), 1):
            if None not in (checksum, other.checksum) and other.checksum != checksum:
                raise RunError(
                    f"rank 0 and rank {rank} of this learner hold different values of the same parameters; average "
                    "their gradients (DistributedDataParallel), or give JoinOptions(one_learner_per_rank=True)"
                )

    @property
    def ready(self) -> int:
        """Number of copies, from the oldest on, that can end on all ranks without waiting."""
        return min(super().ready, self._group.ready)

    def end(self, count: int) -> list[Captured | UpdateApplied]:
        """End the `count` oldest copies on all ranks."""
        if not count:
            return []
        self._group.send(EndCopies(count))
        ended = super().end(count)
        self._answers()
        return ended

    def _answers(self) -> list[Any]:
        with self._timers.timed("ranks"):
            return self._group.answers()


class Leader:
    """The `Rank` of rank 0: a driver that steps once for all ranks. Creating it joins the run."""

    def __init__(self, local: LocalModel, prepared: Prepared, connections: Connections) -> None:
        self._local = local
        self._group = group = RankGroup(connections.links, connections.blocks)
        with self._sharing_errors():
            driver = start_driver(local.backend, prepared, self._attach)
        self._driver: Driver = driver
        self.settings, self.timers, self.interrupt = driver.settings, driver.timers, driver.interrupt
        self.executor, self.data, self.report_hooks = driver.executor, driver.data, driver.report_hooks
        self.data.ranks = ranks_with_own_data(local.backend.model, group.count)
        self.data.send_first = lambda rows: group.send(FirstRows(rows, self.data.rows.dataset_rows))
        self._release(None)

    def _attach(self, connection: Connection, timers: Timers) -> GroupExecutor:
        """Prepare this rank's part of the model, and send the session to the others."""
        welcome, settings, layout = connection.welcome, connection.settings, connection.layout
        local, memory, constants = self._local, connection.client.memory, dict(welcome.constants)
        share = share_of(local.backend.model, layout, leads=True)
        self._holds_all = share.is_all
        local.attach(share, settings, memory, constants, leads=True)
        executor, name = GroupExecutor(self._group, local, layout, timers), connection.setup.name
        begin = Begin(name, welcome.generation, dict(welcome.settings), constants, executor.async_copies)
        self._group.send(begin, (memory.fd,))
        for link in self._group.blocks:
            serve(link, layout, settings.payload, memory)
        return executor

    @property
    def status(self) -> Status:
        return self._driver.status

    def step(self, tokens: int, loss: float | None, skipped: bool) -> End | None:
        with self._sharing_errors():
            others = self._receive_steps(skipped)
            batches = [(tokens, loss), *((each.tokens, each.loss if each.finite else math.nan) for each in others)]
            losses = [(count, loss) for count, loss in batches if count and loss is not None]
            end = self._driver.step(sum(count for count, _ in batches), mean_loss(losses), skipped)
        self._release(end)
        return end

    def close(self, error: BaseException | None) -> AgentCost | None:
        # The other ranks no longer take orders, so this one can save the model only if it holds all of it.
        alone = ActionExecutor(self._local.begin, self.timers, async_copies=False)
        self._driver.rescuer = alone if self._holds_all else None
        with contextlib.closing(self._group):
            return self._driver.close(error)

    def _receive_steps(self, skipped: bool) -> list[Stepped]:
        with self.timers.timed("ranks"):
            steps: list[Stepped] = self._group.answers()
        self._group.ready = min(step.ready for step in steps)
        for step in steps:
            if step.shutdown_timeout_s is not None:
                self._driver.termination.request(step.shutdown_timeout_s)
            if step.skipped != skipped:
                raise RunError(
                    "skipped= differs between the ranks of this learner, and so do their models now; pass the "
                    "scaler's result after averaging the gradients"
                )
        return steps

    def _release(self, end: End | None) -> None:
        """Let the other ranks train their next step, or end."""
        if end is None:
            self._group.send(NextStep(self.status, self.data.take_answers()))
        else:
            self._group.send(Over(end.ok, end.kind, end.reason, self.status))

    @contextlib.contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        """Make the other ranks raise an exception of this block too."""
        try:
            yield
        except BaseException as error:
            self._group.send(Failed.of(error))
            self._group.close()
            raise
