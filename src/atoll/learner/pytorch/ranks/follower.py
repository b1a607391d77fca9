"""The other ranks: report to rank 0 and carry out its actions."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from typing import Any

from atoll.errors import ConfigError, RunError
from atoll.learner.action_executor import ActionExecutor
from atoll.learner.data.leases import FollowerData
from atoll.learner.driver import Status
from atoll.learner.join import Prepared
from atoll.learner.machine.events import End
from atoll.learner.process.signals import DeferredInterrupt, Termination
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.ranks.blocks import Share, share_of
from atoll.learner.pytorch.ranks.messages import (
    Begin,
    Done,
    EndCopies,
    Failed,
    FirstRows,
    Link,
    LinkLostError,
    NextStep,
    Over,
    Stepped,
)
from atoll.learner.pytorch.ranks.remote_ranks import RemoteBlocks
from atoll.learner.pytorch.ranks.rendezvous import Connections, Group, counts_batch, ranks_with_own_data
from atoll.learner.pytorch.ranks.replica_check import ReplicaCheck
from atoll.learner.step_timers import Timers
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Report, RowsGranted, SessionId
from atoll.protocol.shared_memory import SharedMemory, plan_of
from atoll.tensors.layout import make_layout


class Follower:
    """The `Rank` of all ranks but the first. Creating it waits until the model holds the run's parameters."""

    def __init__(self, local: LocalModel, prepared: Prepared, connections: Connections, group: Group) -> None:
        [self._link], model = connections.links, local.backend.model
        self.timers, self.interrupt, self._termination = Timers(), DeferredInterrupt(), Termination()
        self.report_hooks: list[Callable[[Report], Report]] = []
        """Never called, because only rank 0 reports to the syncer."""
        self._counts_batch = counts_batch(model)
        ranks = ranks_with_own_data(model, group.count)
        self.data = FollowerData(prepared.setup.run_id, group.rank % max(1, ranks), ranks, self._first_rows)
        self.data.choice = prepared.data_choice
        with contextlib.ExitStack() as self._resources, self._sharing_errors():
            self._resources.callback(self._link.close)
            self._attach(local, prepared, connections.blocks)
            self._follow("parameters")
            self._resources = self._resources.pop_all()
        self._termination.watch()

    def _attach(self, local: LocalModel, prepared: Prepared, blocks: list[Link]) -> None:
        begin, descriptor = self._link.receive_with_descriptor()
        if isinstance(begin, Failed):
            raise begin.error("rank 0")
        assert isinstance(begin, Begin)
        self.status = Status(SessionId(begin.name, begin.generation), 0)
        self.settings = RunConfig.from_dict(begin.settings)
        self.data.run_id = self.settings.run_id
        layout = make_layout(prepared.setup.tensors, self.settings.fragments)
        share = share_of(local.backend.model, layout, leads=False)
        local.attach(share, self.settings, self._open_memory(share, blocks, descriptor), begin.constants, leads=False)
        self.executor = ActionExecutor(local.begin, self.timers, async_copies=begin.async_copies)
        self._replicas = ReplicaCheck(local.backend.model, layout)

    def _open_memory(self, share: Share, blocks: list[Link], descriptor: int) -> SharedMemory | RemoteBlocks:
        if blocks:
            return self._resources.enter_context(contextlib.closing(RemoteBlocks(blocks[0], share)))
        memory = SharedMemory(descriptor)
        self._resources.callback(memory.release)
        memory.grow(plan_of(share.whole, self.settings))
        return memory

    def step(self, tokens: int, loss: float | None, skipped: bool) -> End | None:
        with self._sharing_errors():
            self.data.stepped()
            tokens, finite = tokens if self._counts_batch else 0, math.isfinite(loss or 0.0)
            ready, left_s = self.executor.ready, self._termination.left_s
            self._link.send(Stepped(tokens, loss if finite else None, finite, skipped, ready, left_s))
            return self._follow("ranks")

    def close(self, error: BaseException | None) -> None:
        self.executor.drop_copies()
        self._resources.close()
        self._termination.close()

    def _follow(self, cause: str) -> End | None:
        """Carry out orders until the next step may be trained, or the learner has ended."""
        while True:
            with self.timers.timed(cause):
                order = self._link.receive()
            # FirstRows comes if only rank 0 reads data, and forwards its batches.
            if isinstance(order, NextStep | FirstRows):
                for answer in order.rows:
                    self.data.granted(answer)
            match order:
                case NextStep():
                    self.status = order.status
                    return None
                case Over():
                    self.status = order.status
                    return End(order.ok, order.reason, order.kind)
                case Failed():
                    raise order.error("rank 0")
                case FirstRows():
                    pass
                case _:
                    self._link.send(self._execute(order))

    def _execute(self, order: Any) -> Done:
        if isinstance(order, EndCopies):
            self.executor.end(order.count)
            return Done(None)
        self.executor.do(order)
        return Done(self._replicas.checksum(order))

    def _first_rows(self) -> tuple[RowsGranted, ...]:
        with self._sharing_errors():
            order = self._link.receive()
        assert isinstance(order, FirstRows)
        own = self.data.rows.dataset_rows
        if own != order.dataset_rows:
            raise ConfigError(
                f"rank {self.data.rank} has {own:,} rows of data, but rank 0 has {order.dataset_rows:,}; give all "
                "ranks the same data set, or use learner.batches(loader, shared=False)"
            )
        return order.rows

    @contextlib.contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        """Send an exception of this block to rank 0, so that all ranks raise the same one."""
        try:
            yield
        except LinkLostError as error:
            raise RunError(
                "rank 0 of this learner ended; start all its ranks again (torchrun --max-restarts does)"
            ) from error
        except Exception as error:
            with contextlib.suppress(LinkLostError):
                self._link.send(Failed.of(error))
            raise
