"""`learner.step()`: feeds events to the state machine and carries out its actions.

    for batch in loader:
        loss = train_step(batch)
        if not learner.step(tokens=batch.numel(), loss=loss): break     # uploads and applies fragments; never waits

The decisions are made in machine/learner.py, and the agent process does the networking.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
import math
import os
import sys
import time
import weakref
from dataclasses import replace
from types import TracebackType
from typing import Any, assert_never

from torch import Tensor, nn

from atoll.common.script_state import OVER, TRAINED, report_state
from atoll.common.state_machine import Wake
from atoll.errors import END_ERRORS, DivergedError, FinishedError, JoinError, RunError
from atoll.learner.action_executor import ActionExecutor
from atoll.learner.data.leases import LeasedData
from atoll.learner.loss_jumps import LossJumps
from atoll.learner.loss_sum import LossSum
from atoll.learner.machine.events import (
    ApplyUpdate,
    Capture,
    CaptureSeed,
    End,
    Free,
    Interrupted,
    LearnerEvent,
    Revert,
    SendMessage,
    ShutdownRequested,
    Stepped,
)
from atoll.learner.machine.learner import LearnerMachine
from atoll.learner.process.connection import Connection, run_over
from atoll.learner.process.log_lines import ConnectionLog, TransferLog, pending_tokens, warn_at_the_end, warn_of_leaving
from atoll.learner.process.signals import EXIT_TERMINATED, DeferredInterrupt, Termination
from atoll.learner.pytorch.checks.arguments import loss_of, tokens_of
from atoll.learner.pytorch.checks.checksums import BatchChecksums, FrozenChecksums
from atoll.learner.pytorch.checks.optimizer_weights import OptimizerWeights
from atoll.learner.pytorch.data_order import DataOrder
from atoll.learner.pytorch.optimizer_state import OptimizerState
from atoll.learner.pytorch.optimizer_steps import OptimizerSteps
from atoll.learner.step_metrics import StepMetrics
from atoll.learner.step_timers import Timers
from atoll.protocol.agent_messages import FromLearner, MessageReceived, SeedOffered, SessionBegun, StagingFreed
from atoll.protocol.agent_pipe import AgentCost
from atoll.protocol.messages import Announce, LearnerMessage, Leave, Report, RowsGranted, SeedProgress, Welcome
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.validation import one_line
from atoll.storage.step_log import SessionLogs
from atoll.tensors.bits import CHAIN_MAX

_log = logging.getLogger("atoll")
WAKE_S = 0.25
BULK_PATIENCE_S = 12.0
"""Seconds without a connection to the bulk service before joining fails."""
EMPTY_STEPS_MAX = 32
_joined: weakref.WeakSet[JoinedLearner] = weakref.WeakSet()
"""Learners of this process."""


def joined_learners() -> list[JoinedLearner]:
    """Return the learners of this process, including those that have ended."""
    return list(_joined)


def leave_reason(error: BaseException | None) -> Reason:
    """Why a learner leaves before the end, given the exception that ends its script."""
    if error is None:
        return Reason(ReasonCode.LEFT)
    if isinstance(error, KeyboardInterrupt):
        return Reason(ReasonCode.INTERRUPTED)
    if isinstance(error, DivergedError):
        return Reason(ReasonCode.DIVERGED, one_line(str(error)))
    return Reason(ReasonCode.FAILED, type(error).__name__)


class JoinedLearner(DataOrder, OptimizerState):
    """A learner of a run. As a context manager it leaves the run at the end of the block."""

    def __init__(
        self,
        model: nn.Module,
        connection: Connection,
        executor: ActionExecutor,
        timers: Timers,
        logs: SessionLogs,
        optimizer_steps: OptimizerSteps,
        offline_timeout_s: float,
    ) -> None:
        self.name = connection.setup.name
        """Name of this learner in the run."""
        self.generation = connection.welcome.generation
        """This session of the name. Changes when the syncer no longer has the session and grants another (R28)."""
        self.settings = connection.settings
        """Settings of the run; they come from the syncer."""
        self._setup = connection.setup
        self._client = connection.client
        self._layout = connection.layout
        self._executor = executor
        self._timers = timers
        self._logs = logs
        self._model, self._optimizer_steps = model, optimizer_steps
        self._batch_marks, self._frozen_marks = BatchChecksums(model), FrozenChecksums(model)
        self._optimizer_weights = OptimizerWeights(optimizer_steps.given)
        self._offline_timeout_ns = int(offline_timeout_s * 1e9)
        self._losses = LossSum()
        self._jumps = LossJumps()
        self._data = LeasedData(self.settings.run_id, self._client)
        self._metrics = StepMetrics()
        self._private = False
        """Decided at the first step, when the script has begun to read its data."""
        self._empty_steps = 0
        self._end: End | None = None
        self._interrupt = DeferredInterrupt()
        self._termination = Termination()
        self._broken = ""
        self._connection_log = ConnectionLog(self._setup.address)
        self._steps_before = 0
        self._pid = os.getpid()
        self._machine = self._new_machine()
        logs.begin(self.generation)
        executor.fragments.set_constants(dict(connection.welcome.constants))
        self._client.enable_restart(lambda: self._machine.past(), self.settings.run_id)
        if connection.welcome.slot < CHAIN_MAX * self.settings.fragments:
            executor.do(CaptureSeed(check=False))  # if these values are version 0, the agent downloads only changes
        for staging in range(self.settings.staging_buffers):
            self._client.send(StagingFreed(staging))
        self._handle(connection.events[0])
        self.progress_at_join = self._machine.progress
        """Progress of the run when this learner joined, 0 to 1."""
        self._feed(connection.events[1:])

    def start(self, deadline_s: float) -> None:
        """Wait until the model holds the run's parameters. Raises JoinError at the deadline, by time.monotonic().

        The deadline moves on while parameters are being transferred.
        """
        self._wait(deadline_s)
        self._client.flush()  # the report that makes it ready must not wait for the first step
        if self._end is not None:
            self._client.finish()
            raise run_over(self._setup.address, self._end.reason) if self._end.ok else JoinError(self._end.reason)
        self._connection_log.joined = True
        _joined.add(self)
        _close_all_at_exit()
        self._termination.watch()

    # ------------------------------------------------------------ what a script uses

    @property
    def progress(self) -> float:
        """Progress of the run, from 0 to 1, for learning rate schedules."""
        return self._machine.progress

    @property
    def steps(self) -> int:
        """Steps of this learner since it joined."""
        return self._steps_before + self._machine.ledger.steps

    @property
    def timings(self) -> dict[str, int]:
        """Nanoseconds that `step` took, waited and copied, by cause."""
        return self._timers.by_name

    @property
    def agent_cost(self) -> AgentCost | None:
        """CPU time of the agent process, once it has ended."""
        return self._client.cost

    def step(
        self,
        tokens: int,
        loss: float | Tensor | None = None,
        skipped: bool = False,
        metrics: dict[str, float | Tensor] | None = None,
    ) -> bool:
        """Exchange work with the run. Call this after each batch.

        While the optimizer accumulates gradients, batches are summed up and count with its next step. After SIGTERM,
        `step` uploads the work that is not merged yet, and raises `SystemExit(143)`.

        Args:
            tokens: Number of tokens or examples in the batch.
            loss: Mean loss over them.
            skipped: Whether a `GradScaler` found inf, so that the step does not count.
            metrics: Figures of your own for `atoll track`, such as `{"grad_norm": norm}`.

        Returns:
            False when the run is over: stop training then.
        """
        self._check_open()
        first = not self.steps
        own = self._metrics.check(metrics, first=first)
        if first:
            report_state(TRAINED)
            self._private = self._reads_private_data()
        self._batch_marks.stepped()
        self._frozen_marks.stepped(compiled=self._batch_marks.compiled)
        whole_step = self._optimizer_steps.add(tokens_of(tokens), loss_of(loss), skipped)
        if whole_step is None:
            return True
        tokens, loss = whole_step
        self._optimizer_weights.stepped()
        with self._interrupt:
            self._timers.begin()
            try:
                self._step(tokens, loss, skipped, own)
            except BaseException as error:
                self._break(error)
                raise
            finally:
                self._timers.end()
        return self._end is None or self._finished(self._end)

    def _finished(self, end: End) -> bool:
        """Release everything after the last step. Returns False, or raises if the run ended without this learner."""
        self._dispose()
        if end.kind == "terminated":
            raise SystemExit(EXIT_TERMINATED)
        if end.ok:
            report_state(OVER)
        if end.kind == "run over":
            _log.warning("%s while this learner was disconnected; its last work is not merged", end.reason)
        elif end.ok:
            warn_at_the_end(self.name, self._executor.fragments.sizes, self._machine.ledger)
        if not end.ok:
            raise END_ERRORS[end.kind](end.reason)
        self._run_over = True
        return False

    def close(self, error: BaseException | None = None) -> None:
        """Leave before the run is over; does nothing afterwards. Unmerged work is lost, and a warning says how much.

        Args:
            error: The exception that ended the training loop, if one did. Its type goes on the run's tape.
        """
        if os.getpid() != self._pid:
            return
        if self._end is None:
            terminated = self._termination.deadline_ns is not None
            reason = Reason(ReasonCode.INTERRUPTED) if terminated else leave_reason(error)
            sizes = self._executor.fragments.sizes
            warn_of_leaving(self.name, sizes, self._machine.ledger, self.progress, reason.code)
            with contextlib.suppress(RunError):
                self._handle(Interrupted(reason))
        self._dispose()

    def _dispose(self) -> None:
        self._batch_marks.close()
        self._frozen_marks.close()
        self._executor.drop_copies()
        self._client.finish()
        self._logs.close()
        self._termination.close()

    def __enter__(self) -> JoinedLearner:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close(error)

    def _break(self, error: BaseException) -> None:
        """Leave after an exception in the middle of a step: token counts and model may not agree any more."""
        if self._end is not None:
            return
        self._broken = f"{type(error).__name__}: {error}".splitlines()[0][:200]
        with contextlib.suppress(Exception):
            self.close(error)

    @property
    def open(self) -> bool:
        """Whether it has neither ended nor been closed."""
        return self._end is None and not self._broken

    def exchanges(self, model: nn.Module) -> bool:
        """Whether it exchanges a parameter that `model` has too."""
        return self._executor.fragments.move_any(model.parameters())

    # ------------------------------------------------------------ stepping

    def _new_machine(self, **options: Any) -> LearnerMachine:
        return LearnerMachine(
            self.settings,
            self._layout,
            self.name,
            self.generation,
            offline_timeout_ns=self._offline_timeout_ns,
            async_copies=self._executor.async_copies,
            **options,
        )

    def _check_open(self) -> None:
        if self._broken:
            raise RunError(f"this learner broke in an earlier step ({self._broken}); join again to continue")
        if self._end is not None:
            raise FinishedError(
                f"step() after the end of this learner ({self._end.reason}); leave the loop when it returns False, and "
                "also a loop over epochs around it"
            )
        if os.getpid() != self._pid:
            raise RunError("step() was called in a fork of the process that joined; join in the fork")

    def _step(
        self, tokens: int, loss: float | Tensor | None, skipped: bool, metrics: dict[str, float | Tensor]
    ) -> None:
        self._feed(self._client.poll())
        if self._machine.waiting is not None:  # Ctrl-C ended the wait of the step before
            self._wait(math.inf)
        self._data.stepped()  # also if the step is skipped: its rows were read, and the other ranks count them
        self._warn_of_empty_steps(tokens)
        if skipped or tokens == 0 or self._end is not None or self._machine.waiting is not None:
            return
        self._executor.monitor.stepped(self._machine.ledger.steps)
        counts, loss = self._machine.counts, self._logs.read(loss)
        if not self._losses.add(tokens if counts else 0, loss):
            self._diverged()
        if counts:
            self._logs.write(tokens, loss)  # before it is reported: a crash leaves no reported step without its line
            self._metrics.add(metrics)
            self._jumps.stepped(loss)
        # `_send` puts the loss sum into messages: the machine does not need it at each step.
        self._client.memory.steps = self._machine.ledger.steps + int(counts)
        self._check_termination()
        self._handle(Stepped(tokens, 0.0))
        self._end_copies(self._executor.ready)
        if self._machine.waiting is not None:
            self._wait(math.inf)
        self._client.flush()

    def _warn_of_empty_steps(self, tokens: int) -> None:
        """Warn once if no step has counted so far, because every one was reported without tokens."""
        self._empty_steps += tokens == 0
        if self._empty_steps == EMPTY_STEPS_MAX and not self._machine.ledger.steps:
            _log.warning(
                "the first %d steps had tokens=0, so none of them counts; pass the number of tokens or examples of "
                "each batch to step()",
                EMPTY_STEPS_MAX,
            )

    def _end_copies(self, count: int) -> None:
        """End the oldest copies. Notify the machine only when all have ended, because it may begin others."""
        for done in self._executor.end(count):
            self._handle(done)

    def _diverged(self) -> None:
        step = self._machine.ledger.steps + 1
        error = DivergedError(
            f"the loss of step {step} of learner {self.name} is not finite; it left the run (if the batch has no "
            "targets, omit it, or pass tokens=0 or skipped=True)"
        )
        self.close(error)
        raise error

    def _wait(self, deadline_s: float) -> None:
        """Block while the machine waits (R9), each wait timed by its cause."""
        memory = self._client.memory
        transfers = TransferLog(self.settings.fragments, memory.progress_bytes, time.monotonic())
        while self._end is None and (cause := self._machine.waiting) is not None:
            if self._executor.begun:
                self._end_copies(self._executor.begun)
                continue
            transfers.update(cause, self._machine.loaded, memory.progress_bytes, time.monotonic())
            over = time.monotonic() >= deadline_s + transfers.busy_s
            self._check_joining(0.0 if over else BULK_PATIENCE_S)
            if over:
                raise JoinError(
                    f"no first parameters arrived from {self._setup.address} in time; check the learner that uploads "
                    "them, or raise timeout_s"
                )
            memory.waiting = True
            with self._timers.timed(cause):
                items = self._client.wait(WAKE_S)
            for item in items:
                if isinstance(item, MessageReceived) and isinstance(item.message, SeedProgress):
                    transfers.seed_moved(item.message, time.monotonic())
            self._feed(items or [Wake()])
            self._check_termination()
            if self._interrupt.noted:
                break
        memory.waiting = False

    def _check_termination(self) -> None:
        """Pass SIGTERM on to the machine."""
        deadline_ns = self._termination.deadline_ns
        if deadline_ns is not None and self._end is None:
            self._handle(ShutdownRequested(deadline_ns))

    def _check_joining(self, patience_s: float) -> None:
        """Raise JoinError if first parameters cannot come: the session was evicted, or a shard is unreachable."""
        if self._machine.waiting != "parameters":
            return
        if self._connection_log.eviction:
            raise JoinError(self._connection_log.eviction)
        trouble = self._client.bulk_trouble
        if trouble is not None and trouble.lasted_s >= patience_s:
            raise JoinError(
                f"the syncer at {self._setup.address} answers, but its shard at {trouble.target} does not; every shard "
                f"needs an open port of its own. {trouble.reason}"
            )

    # ------------------------------------------------------------ events and actions

    def _feed(self, items: list[Any]) -> None:
        for item in items:
            self._connection_log.receive(item, self.progress)
            message = item.message if isinstance(item, MessageReceived) else None
            if isinstance(message, Welcome) and message.generation != self.generation and self._end is None:
                self._begin_session(message)
            if isinstance(message, RowsGranted):
                self._data.granted(message)
            else:
                self._handle(item)

    def _begin_session(self, welcome: Welcome) -> None:
        """Continue in a new session: the syncer no longer has the old one (R28)."""
        old, lost_tokens = self._machine, pending_tokens(self._executor.fragments.sizes, self._machine.ledger)
        _log.warning(
            "the syncer at %s no longer has this session of learner %s and granted a new one; unmerged work of %.0f "
            "tokens is lost, and the parameters are loaded from the run again",
            self._setup.address,
            self.name,
            lost_tokens,
        )
        self.generation = welcome.generation
        self._logs.begin(self.generation)
        self._steps_before += old.ledger.steps
        self._losses = LossSum()
        self._data.begin_session()
        self._timers.restart()
        self._client.memory.steps = 0
        self._executor.end(self._executor.begun)  # completes the model; the new session ignores these copies
        self._machine = self._new_machine(in_place=True, progress=old.progress)
        self._client.send(SessionBegun(self.generation))
        for staging in old.staged():
            self._client.send(StagingFreed(staging))

    def _handle(self, event: LearnerEvent) -> None:
        for action in self._machine.handle(event, now_ns=time.monotonic_ns()):
            match action:
                case Capture() | ApplyUpdate() | Revert():
                    self._executor.do(action)
                    if isinstance(action, ApplyUpdate):
                        self._jumps.updated()
                case SendMessage():
                    self._send(action.message)
                case Free():
                    self._client.send(StagingFreed(action.staging))
                case CaptureSeed():
                    self._client.send(SeedOffered(self._executor.capture_seed(action)))
                case End():
                    self._end = action
                case _:
                    assert_never(action)

    def _send(self, message: LearnerMessage) -> None:
        """Add the timings and the loss sum, which only the driver has."""
        loss_sum = self._losses.settle() if isinstance(message, Leave) else self._losses.read()
        if isinstance(message, Report | Announce | Leave):
            data = {"rows": self._data.rows.read, "private": self._private, "data_weight": self.data_choice.weight}
            message = replace(message, counters=replace(message.counters, loss_sum=loss_sum, **data))
        if isinstance(message, Report | Leave):
            message = replace(message, timings=self._timers.timings())
        if isinstance(message, Report):
            marks, frozen, metrics = self._batch_marks.marks, self._frozen_marks.marks, self._metrics.read()
            message = replace(message, batches=marks, frozen=frozen, metrics=metrics, loss_jump=self._jumps.ratio)
        self._client.send(FromLearner(message))


@functools.cache
def _close_all_at_exit() -> None:
    """Make scripts that end without `close` leave the run too. Once per process, at its first join."""

    def close() -> None:
        # Set if an exception ended the script: Ctrl-C is one.
        for learner in list(_joined):
            learner.close(getattr(sys, "last_value", None))

    atexit.register(close)
