"""Runs the core in a training process: provides the clock, the agent's pipe and signals, and blocks during waits."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from atoll.common.script_events import NOT_ON_THE_TAPE, ActivityReporter, report_line
from atoll.common.state_machine import Wake
from atoll.errors import DivergedError, JoinError, RefusedError, RunError, SyncerGoneError
from atoll.learner.action_executor import ActionExecutor
from atoll.learner.core import LearnerCore, ToAgent
from atoll.learner.data.leases import LeasedData, Leases
from atoll.learner.machine.events import CaptureSeed, DataChecked, End, EndKind, Interrupted, ShutdownRequested
from atoll.learner.machine.learner import LearnerMachine
from atoll.learner.notes import note_waste
from atoll.learner.process.connection import Connection, run_over
from atoll.learner.process.log_lines import (
    ConnectionLog,
    ProblemLog,
    ProgressLog,
    TransferLog,
    pending_tokens,
    warn_at_the_end,
    warn_of_leaving,
)
from atoll.learner.process.signals import EXIT_TERMINATED, SHUTDOWN_TIMEOUT_S, DeferredInterrupt, Termination
from atoll.learner.rescue import rescue
from atoll.learner.step_timers import Timers
from atoll.method.weight_decay import StepDecay
from atoll.protocol.agent_messages import AnchorOffered, InboxFreed, MessageReceived
from atoll.protocol.agent_pipe import AgentCost
from atoll.protocol.config import LAST_UPLOAD_NS, NO_LENGTH, Length, RunConfig, rest_of
from atoll.protocol.messages import Report, SeedProgress, SessionId, Timings, UpdateReady
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.logs.step_log import SessionLogs
from atoll.tensors.bits import CHAIN_MAX

_log = logging.getLogger("atoll")
WAKE_S = 0.25
SHARD_NOTICE_S = 12.0
"""Seconds without a connection to a shard before the learner logs that."""
EMPTY_STEPS_MAX = 32
ACTIVITY_EVERY_S = 0.5
RECONNECT_WAIT_S = 60.0
"""Seconds that a planned exit waits for a syncer that is offline. A restart or a takeover takes less."""
NEAR_THE_END = 0.8
FINISH_WAIT_S = 2.0
"""Seconds that a planned exit waits beyond the progress NEAR_THE_END, in case its last step has completed the run."""


class Status(NamedTuple):
    """The state of a learner at its newest step boundary. Equal on all its ranks."""

    session: SessionId
    steps: int
    progress: float = 0.0
    epochs: float = 0.0
    length: Length = NO_LENGTH
    lr_factor: float = 1.0
    batch_ratio: float = 1.0
    has_merged: bool = False
    """Whether any work of this session is merged."""
    lr_scale: float = 1.0
    rollbacks: int = 0


class Rank(Protocol):
    """One process of a learner, as the API uses it: a `Driver`, or the leader or a follower of several ranks."""

    settings: RunConfig
    timers: Timers
    interrupt: DeferredInterrupt
    termination: Termination
    executor: ActionExecutor
    report_hooks: list[Callable[[Report], Report]]

    @property
    def data(self) -> Leases:
        """The rows that this learner reads."""

    @property
    def status(self) -> Status:
        """Session, steps, and how far the run is."""

    def step(self, tokens: int, loss: float | None, skipped: bool, decay: StepDecay) -> End | None:
        """Handle an optimizer step. Returns why the learner has ended, if it has."""

    def hand_over(self) -> End:
        """End the session between two steps, and wait until its unmerged work is uploaded. All ranks call this."""

    def close(self, reason: Reason) -> AgentCost | None:
        """Release everything, and leave for this reason unless the session has ended. Returns the agent's CPU time."""


class Driver:
    """The `Rank` that has the agent, and the `Host` of its core."""

    def __init__(
        self,
        connection: Connection,
        executor: ActionExecutor,
        timers: Timers,
        logs: SessionLogs,
        offline_timeout_s: float,
    ) -> None:
        self.settings = connection.settings
        self.client = connection.client
        self.executor = executor
        self.timers = timers
        self.rescuer: ActionExecutor | None = executor
        """Copies the model for `rescue`; None if that is impossible."""
        self.interrupt = DeferredInterrupt()
        self.termination = Termination()
        self.data = LeasedData(self.settings.run_id, self.client)
        self.check_ranks: Callable[[], None] | None = None
        """Called again and again during a wait for data, if the learner has other ranks."""
        self._connection = connection
        self._logs = logs
        self._name = connection.setup.name
        self._address = connection.setup.address
        self._is_borrowed = bool(connection.setup.lender_pid)
        self._sizes = connection.layout.fragment_sizes
        self._connection_log = ConnectionLog(self._address)
        self._progress_log = ProgressLog()
        self._problem_log = ProblemLog()
        self._activity = ActivityReporter()
        self._empty_steps = 0
        self._active_s = -math.inf
        self._has_merged = False
        self._copies: set[int] = set()
        """Fragments whose copy buffers hold an anchor, until the syncer serves them again."""
        session = SessionId(self._name, connection.welcome.generation)
        timeout_ns = int(offline_timeout_s * 1e9)
        self._core = LearnerCore(self, self.settings, connection.layout, session, executor, self.data, timeout_ns)
        self.report_hooks = self._core.report_hooks

    @property
    def _machine(self) -> LearnerMachine:
        return self._core.machine

    @property
    def status(self) -> Status:
        core = self._core
        machine = self._machine
        run = self._machine.run_progress
        rest = run.lr_factor, run.batch_ratio, self._has_merged, run.lr_scale, run.rollbacks
        return Status(core.session, core.steps, machine.progress, machine.epochs, machine.length, *rest)

    def start(self, timeout_s: float) -> None:
        """Wait until the model holds the run's parameters. Raises JoinError after `timeout_s` without a transfer."""
        self._logs.begin(self._core.session.generation)
        self.client.enable_restart(lambda: self._machine.past(), self.settings.run_id)
        if self._connection.welcome.slot < CHAIN_MAX * self.settings.fragments:
            # If these values are version 0, the agent downloads only the changes.
            self.executor.do(CaptureSeed(check=False))
        for inbox in range(self.settings.inboxes):
            self.send(InboxFreed(inbox))
        self._feed(self._connection.events)
        self.termination.watch()
        try:
            self._wait(time.monotonic() + timeout_s)
        finally:
            if self._machine.state in ("joining", "over"):
                self.termination.close()
        self.client.flush()  # the report that makes the learner ready must not wait for the first step
        if (end := self._machine.ended) is not None:
            self.client.finish()
            if end.kind is EndKind.TERMINATED:
                raise SystemExit(EXIT_TERMINATED)
            if end.kind is EndKind.LOCKED_OUT:
                raise RefusedError(end.reason)
            raise run_over(self._address, end.reason) if end.ok else JoinError(end.reason)
        self._connection_log.joined = True

    def step(self, tokens: int, loss: float | None, skipped: bool, decay: StepDecay) -> End | None:
        self._feed(self.client.poll())
        self._wait(math.inf)  # Ctrl-C may have ended the previous step's wait
        self.data.stepped()  # a skipped step counts too: its rows were read, and the other ranks count them
        if not tokens and not skipped:
            self._warn_of_empty_steps()
        if tokens and not skipped and not self._machine.over and self._machine.waiting is None:
            self._count_step(tokens, loss or 0.0, decay)
            if self.data.files.must_wait:
                self._core.handle(DataChecked(must_wait=True))
            self._wait(math.inf)
            self.client.flush()
            is_offline = self._connection_log.is_offline
            self._progress_log.update(self._machine.progress, tokens, loss, time.monotonic(), is_offline=is_offline)
        end = self._machine.ended
        return None if end is None else self._save_last_work(end)

    def hand_over(self) -> End:
        self._wait_for_news(RECONNECT_WAIT_S, lambda: self._connection_log.is_offline)
        self._wait_for_news(FINISH_WAIT_S, lambda: self._machine.progress >= NEAR_THE_END)
        deadline_ns = self.termination.deadline_ns or self.now_ns() + LAST_UPLOAD_NS
        self._core.handle(ShutdownRequested(deadline_ns, is_planned=True))
        self._wait(math.inf)
        assert self._machine.ended is not None
        return self._save_last_work(self._machine.ended)

    def _wait_for_news(self, limit_s: float, is_worth_waiting: Callable[[], bool]) -> None:
        """Handle the syncer's messages for up to `limit_s`, unless SIGTERM has left no time for that."""
        self._feed(self.client.poll())
        until_s = time.monotonic() + limit_s
        while is_worth_waiting() and time.monotonic() < until_s and self.termination.deadline_ns is None:
            self._feed(self.client.wait(WAKE_S))

    def _save_last_work(self, end: End) -> End:
        """Wait for the agent's last upload, or save the model on this machine if the run may be lost."""
        if end.kind is EndKind.SYNCER_LOST:
            sentence = self._rescue()
            if sentence:
                report_line(sentence, is_local=True)
                return replace(end, rescue=sentence)
        elif end.kind is EndKind.TERMINATED:
            if not self._is_borrowed:
                self._rescue_and_log()
            self._wait_for_upload(self.termination.left_s or 0.0)
        elif end.kind is EndKind.LEFT:
            self._rescue_and_log(script_ended=True)
            if not self._connection_log.is_offline:
                _log.warning("the job ends at %.0f%% of the run; uploading its last work", 100 * self._machine.progress)
            self._wait_for_upload(LAST_UPLOAD_NS / 1e9)
        return end

    def _wait_for_upload(self, limit_s: float) -> None:
        """The upload must end before the other ranks are released, because their exit may kill the job."""
        if self._connection_log.store_fails:  # No merge will come.
            limit_s = min(limit_s, SHUTDOWN_TIMEOUT_S)
        self.client.wait_for_end(limit_s)

    def close(self, reason: Reason) -> AgentCost | None:
        self._report_activity()
        end = self._machine.ended
        if end is None:
            self._leave(reason)
        elif end.kind is EndKind.RUN_OVER:
            _log.warning("%s while this learner was disconnected; its last work is not merged", end.reason)
        elif end.kind is EndKind.FINISHED:
            warn_at_the_end(self._name, self._sizes, self._machine.ledger)
        self.executor.drop_copies()
        self.client.finish()
        self._logs.close()
        self.termination.close()
        return self.client.cost

    def _leave(self, reason: Reason) -> None:
        if self.termination.deadline_ns is not None:
            reason = Reason(ReasonCode.YIELDED if self._is_borrowed else ReasonCode.INTERRUPTED)
        warn_of_leaving(self._name, self._sizes, self._machine.ledger, self._machine.progress, reason.code)
        with contextlib.suppress(RunError):
            self._core.handle(Interrupted(reason))
        script_ended = reason.code in (ReasonCode.LEFT, ReasonCode.STOPPING, ReasonCode.JOB_ENDED)
        if script_ended or reason.code is ReasonCode.INTERRUPTED:
            self._rescue_and_log(script_ended=script_ended)

    def _rescue(self, *, script_ended: bool = False) -> str:
        """Save the model if the run may be lost. Returns a sentence about it; empty if there is no need."""
        is_unsaved = self._connection_log.store_fails and self._machine.trained
        if not is_unsaved and not self._machine.must_save(self.now_ns(), script_ended=script_ended):
            return ""
        if self.rescuer is None:
            return "its model is spread over ranks that have ended, so only the script can save it"
        rest = rest_of(self._machine.length, self._machine.progress)
        return rescue(self._connection, self.rescuer, self._core.session, rest)

    def _rescue_and_log(self, *, script_ended: bool = False) -> None:
        if sentence := self._rescue(script_ended=script_ended):
            cause = "the run's store fails" if self._connection_log.store_fails else "the syncer is offline"
            _log.warning("learner %s ends while %s; %s", self._name, cause, sentence, extra=NOT_ON_THE_TAPE)

    # ------------------------------------------------------------ called by the core

    def now_ns(self) -> int:
        return time.monotonic_ns()

    def send(self, item: ToAgent) -> None:
        if isinstance(item, AnchorOffered):
            self._copies.add(item.request.fragment)
        self.client.send(item)

    def divert(self, fragment: int) -> None:
        self.client.memory.divert(fragment)

    def timings(self) -> Timings:
        return self.timers.timings()

    def session_replaced(self, old: LearnerMachine) -> None:
        if old.trained:
            _log.warning(
                "the syncer at %s no longer has this session of learner %s and granted a new one, as after a rollback; "
                "unmerged work of %.0f tokens is lost, and the parameters are loaded from the run again",
                self._address,
                self._name,
                pending_tokens(self._sizes, old.ledger),
            )
        self._logs.begin(self._core.session.generation)
        self.timers.restart()
        self.client.memory.steps = 0

    # ------------------------------------------------------------ steps and waits

    def _count_step(self, tokens: int, loss: float, decay: StepDecay) -> None:
        step = self._machine.ledger.steps + 1
        if not math.isfinite(loss):
            raise DivergedError(
                f"the loss of step {step} of learner {self._name} is not finite; it left the run (if the batch has no "
                "targets, omit it, or pass tokens=0 or skipped=True)"
            )
        if self._machine.counts:
            # The log comes before the report, so that a crash leaves no reported step without its line.
            self._logs.write(tokens, loss)
            self.client.memory.steps = step
        self._check_termination()
        self._core.step(tokens, loss, decay)

    def _warn_of_empty_steps(self) -> None:
        self._empty_steps += 1
        if self._empty_steps == EMPTY_STEPS_MAX and not self._machine.ledger.steps:
            note_waste(
                f"the first {EMPTY_STEPS_MAX} steps had tokens=0, so none of them counts; pass the number of tokens or "
                "examples of each batch to step()"
            )
            self._core.report()  # the machine itself reports only after steps that count
            self.client.flush()

    def _report_activity(self) -> None:
        self._active_s = time.monotonic()
        self._has_merged = any(fragment.merged for fragment in self._machine.ledger.fragments)
        self._activity.report(was_merged=self._has_merged)
        trouble = self.client.bulk_trouble
        self._connection_log.shard_trouble(trouble if trouble and trouble.lasted_s >= SHARD_NOTICE_S else None)

    def _feed(self, items: list[Any]) -> None:
        if time.monotonic() >= self._active_s + ACTIVITY_EVERY_S:
            self._report_activity()
        for item in items:
            self._connection_log.receive(item, self._machine.progress)
            self._core.handle(item)
            message = item.message if isinstance(item, MessageReceived) else None
            self._problem_log.receive(message)
            if isinstance(message, UpdateReady) and message.fragment in self._copies:
                self._copies.remove(message.fragment)
                self.client.memory.free_copy(message.fragment)
        self._problem_log.log_due(time.monotonic())

    def _wait(self, deadline_s: float) -> None:
        """Block while the machine waits, and time each wait by its cause."""
        if self._machine.waiting is None:
            return
        memory = self.client.memory
        transfers = TransferLog(self.settings.fragments, memory.progress_bytes, time.monotonic())
        while (cause := self._machine.waiting) is not None:
            if self.executor.pending:
                self._core.end_copies(self.executor.pending)
                continue
            is_blocked = self._problem_log.is_blocked
            transfers.update(
                cause, self._machine.loaded, memory.progress_bytes, time.monotonic(), is_explained=is_blocked
            )
            if cause == "parameters":
                self._check_joining(timed_out=time.monotonic() >= deadline_s + transfers.busy_s)
            elif cause == "data":
                self._check_data()
            memory.waiting = cause != "data"  # Without data it counts as idle, so that no slot waits for it.
            with self.timers.timed(cause):
                items = self.client.wait(WAKE_S)
            for item in items:
                if isinstance(item, MessageReceived) and isinstance(item.message, SeedProgress):
                    transfers.seed_moved(item.message, time.monotonic())
            received_s = time.monotonic()
            self._feed(items or [Wake()])
            deadline_s += time.monotonic() - received_s  # copying a large model takes long
            self._check_termination()
            if self.interrupt.noted:
                break
        memory.waiting = False

    def _check_data(self) -> None:
        """End a wait for unreadable files if they work again, here or at another site."""
        self.data.poll()
        if self.check_ranks is not None:
            self.check_ranks()
        self._core.handle(DataChecked(self.data.files.must_wait))

    def _check_termination(self) -> None:
        """Pass SIGTERM on to the machine."""
        if self.termination.deadline_ns is not None:
            self._core.handle(ShutdownRequested(self.termination.deadline_ns, yielding=self._is_borrowed))

    def _check_joining(self, *, timed_out: bool) -> None:
        """Raise JoinError if the first parameters cannot arrive."""
        if self._connection_log.eviction:
            raise JoinError(self._connection_log.eviction)
        trouble = self.client.bulk_trouble
        if trouble is not None and timed_out:
            raise SyncerGoneError(
                f"the syncer at {self._address} answers, but its shard at {trouble.target} does not; every shard "
                f"needs an open port of its own. {trouble.reason}"
            )
        if timed_out:
            raise JoinError(
                f"no first parameters arrived from {self._address} in time; check the learner that uploads them, or "
                "raise timeout_s"
            )
