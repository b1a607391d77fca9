"""The other ranks: report to rank 0 and carry out its actions."""

from __future__ import annotations

import contextlib
import math
from types import TracebackType
from typing import Any

from torch import Tensor, nn

from atoll.errors import END_ERRORS, ConfigError, FinishedError, RunError
from atoll.learner.action_executor import ActionExecutor
from atoll.learner.data.leases import FollowerData
from atoll.learner.loss_sum import LossSum
from atoll.learner.model_fragments import ModelFragments
from atoll.learner.process.signals import EXIT_TERMINATED, DeferredInterrupt, Termination
from atoll.learner.pytorch.checks.arguments import loss_of, tokens_of
from atoll.learner.pytorch.checks.model_monitor import ModelMonitor
from atoll.learner.pytorch.data_order import DataOrder
from atoll.learner.pytorch.gpu.fragment_copies import SNAPSHOT_BYTES, gpu_copies_of
from atoll.learner.pytorch.optimizer_state import OptimizerState
from atoll.learner.pytorch.optimizer_steps import OptimizerSteps
from atoll.learner.pytorch.ranks.block_copies import BlockFragments, fragments_of
from atoll.learner.pytorch.ranks.blocks import share_of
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
from atoll.learner.step_metrics import StepMetrics
from atoll.learner.step_timers import Timers
from atoll.protocol.agent_pipe import AgentCost, Setup
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import RowsGranted
from atoll.protocol.shared_memory import SharedMemory, plan_of
from atoll.tensors.layout import Layout, make_layout


class FollowingLearner(DataOrder, OptimizerState):
    """What `atoll.join` returns on all ranks but the first. It has the same methods as `JoinedLearner`.

    Rank 0 has the agent and the step log.
    """

    name: str
    """Name of the learner, which all ranks share."""
    generation: int
    """This session of the name."""
    settings: RunConfig
    """Settings of the run."""
    progress_at_join: float
    """Progress of the run when this learner joined, 0 to 1."""
    progress: float
    """Progress of the run at the last boundary, 0 to 1. Equal on all ranks."""
    steps: int
    """Steps of the learner since it joined."""

    def __init__(
        self,
        model: nn.Module,
        setup: Setup,
        connected: Connections,
        group: Group,
        optimizer_steps: OptimizerSteps,
        snapshot_bytes: int = SNAPSHOT_BYTES,
    ) -> None:
        [self._link] = connected.links
        self._model, self._optimizer_steps = model, optimizer_steps
        self._remote_blocks: RemoteBlocks | None = None
        self._timers = Timers()
        self._whole = DeferredInterrupt()
        self._termination = Termination()
        self._losses = LossSum()
        self._metrics = StepMetrics()
        self._over = ""
        self._waits_for = "parameters"
        self._memory: SharedMemory | None = None
        self._counts_batch = counts_batch(model)
        ranks = ranks_with_own_data(model, group.count)
        self._data = FollowerData(setup.run_id, group.rank % max(1, ranks), ranks, self._first_rows)
        self._snapshot_bytes = snapshot_bytes
        try:
            self._begin(model, setup, connected.blocks)
            self._receive()
        except BaseException as error:
            self._send(error)
            self._disconnect()
            raise
        self.progress_at_join = self.progress
        self._waits_for = "ranks"
        self._termination.watch()

    def _begin(self, model: nn.Module, setup: Setup, blocks: list[Link]) -> None:
        begin, descriptor = self._first_order()
        self.name, self.generation = begin.name, begin.generation
        self.settings = RunConfig.from_dict(begin.settings)
        self._exact_loss = begin.exact_loss
        self._data.run_id = self.settings.run_id
        layout = make_layout(setup.tensors, self.settings.fragments)
        fragments = self._hold(model, layout, blocks, descriptor)
        fragments.set_constants(begin.constants)
        self._model_monitor = ModelMonitor(model, layout)
        self._executor = ActionExecutor(fragments, self._model_monitor, self._timers, async_copies=begin.async_copies)

    def _hold(self, model: nn.Module, layout: Layout, blocks: list[Link], descriptor: int) -> ModelFragments:
        payload = self.settings.payload
        share = share_of(model, layout, leads=False)
        if blocks:
            passes = gpu_copies_of(model, payload, None, self._snapshot_bytes)
            self._remote_blocks = RemoteBlocks(blocks[0], share)
            return BlockFragments(model, share, self.settings, self._remote_blocks, passes)
        self._memory = SharedMemory(descriptor)
        self._memory.grow(plan_of(layout, self.settings))
        passes = gpu_copies_of(model, payload, self._memory, self._snapshot_bytes)
        return fragments_of(model, share, self.settings, self._memory, passes, leads=False)

    def _first_order(self) -> tuple[Begin, int]:
        try:
            order, descriptor = self._link.receive_with_descriptor()
        except LinkLostError as error:
            raise _leader_gone() from error
        if isinstance(order, Failed):
            raise order.error("rank 0")
        assert isinstance(order, Begin)
        return order, descriptor

    # ------------------------------------------------------------ as of JoinedLearner

    @property
    def timings(self) -> dict[str, int]:
        """Nanoseconds per cause that `step` waited or copied, and of `step` itself."""
        return self._timers.by_name

    @property
    def agent_cost(self) -> AgentCost | None:
        """Always None: the agent belongs to rank 0."""
        return None

    def step(
        self,
        tokens: int,
        loss: float | Tensor | None = None,
        skipped: bool = False,
        metrics: dict[str, float | Tensor] | None = None,
    ) -> bool:
        """Call on every rank after each optimizer step, with this rank's tokens and mean loss.

        metrics: those of rank 0 are sent; the others are only checked.

        Returns False on all ranks at the same step when the run is over. An error that ends the learner is raised on
        all ranks.
        """
        if self._over:
            raise FinishedError(f"step() after the end of this learner ({self._over}); leave the loop when it is False")
        self._metrics.check(metrics, first=not self.steps)
        whole_step = self._optimizer_steps.add(tokens_of(tokens), loss_of(loss), skipped)
        if whole_step is None:
            return True
        tokens, loss = whole_step
        with self._whole:
            self._timers.begin()
            try:
                answer = self._step(tokens, loss, skipped)
            except BaseException as error:
                self._send(error)
                self._leave(str(error) or type(error).__name__)
                raise
            finally:
                self._timers.end()
        return answer is None or self._end(answer)

    def _step(self, tokens: int, loss: float | Tensor | None, skipped: bool) -> Over | None:
        self._data.stepped()
        self._model_monitor.stepped(self.steps)
        counted = tokens if self._counts_batch and not skipped else 0
        if self._exact_loss and isinstance(loss, Tensor):
            loss = float(loss.detach())
        finite = not counted or self._losses.add(counted, loss)
        loss_sum = self._losses.read()
        known = loss_sum if math.isfinite(loss_sum) else 0.0
        try:
            self._link.send(Stepped(counted, known, finite, skipped, self._executor.ready, self._termination.left_s))
        except LinkLostError as error:
            raise _leader_gone() from error
        return self._receive()

    def _end(self, answer: Over) -> bool:
        self._leave(answer.reason)
        if answer.kind == "terminated":
            raise SystemExit(EXIT_TERMINATED)
        if not answer.ok:
            raise END_ERRORS[answer.kind](answer.reason)
        self._run_over = True
        return False

    def close(self, error: BaseException | None = None) -> None:
        """Leave before the run is over, which ends the other ranks too. Does nothing afterwards."""
        self._leave("closed" if error is None else type(error).__name__)

    def __enter__(self) -> FollowingLearner:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close(error)

    def _leave(self, reason: str) -> None:
        if self._over:
            return
        self._over = reason
        self._executor.drop_copies()
        self._disconnect()
        self._termination.close()

    def _send(self, error: BaseException) -> None:
        """Send an error to rank 0, so that all ranks raise the same one."""
        if isinstance(error, Exception):
            with contextlib.suppress(LinkLostError):
                self._link.send(Failed.of(error))

    def _disconnect(self) -> None:
        self._link.close()
        if self._remote_blocks is not None:
            self._remote_blocks.close()
        if self._memory is not None:
            self._memory.release()

    # ------------------------------------------------------------ orders

    def _receive(self) -> Over | None:
        """Carry out orders until the next step may be trained. Returns Over if the learner has ended."""
        while True:
            try:
                with self._timers.timed(self._waits_for):
                    order = self._link.receive()
                if isinstance(order, NextStep | Over):
                    self.progress, self.steps = order.progress, order.steps
                if isinstance(order, NextStep):
                    self._begin_step(order)
                    return None
                if isinstance(order, Over):
                    return order
                if isinstance(order, Failed):
                    raise order.error("rank 0")
                if isinstance(order, FirstRows):  # only rank 0 reads data, and sends batches to the others
                    for answer in order.rows:
                        self._data.rows.granted(answer)
                    continue
                self._link.send(self._done(order))
            except LinkLostError as error:
                raise _leader_gone() from error

    def _begin_step(self, order: NextStep) -> None:
        self.generation = order.generation
        for answer in order.rows:
            self._data.rows.granted(answer)

    def _first_rows(self) -> tuple[RowsGranted, ...]:
        try:
            order = self._link.receive()
        except LinkLostError as error:
            raise _leader_gone() from error
        assert isinstance(order, FirstRows)
        own = self._data.rows.dataset_rows
        if own != order.dataset_rows:
            raise ConfigError(
                f"rank {self._data.rank} has {own:,} rows of data, but rank 0 has {order.dataset_rows:,}; give all "
                "ranks the same data set, or use learner.batches(loader, shared=False)"
            )
        return order.rows

    def _done(self, order: Any) -> Done:
        if isinstance(order, EndCopies):
            self._executor.end(order.count)
            return Done(None)
        answer = self._executor.do(order)
        return Done(answer if isinstance(answer, int) else None)


def _leader_gone() -> RunError:
    return RunError("rank 0 of this learner ended; start all its ranks again (torchrun --max-restarts does)")
