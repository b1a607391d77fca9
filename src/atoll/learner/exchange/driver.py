"""Runs the core in a training process: provides the clock, the agent's pipe and signals, and blocks during waits."""

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from atoll.common.endings import Ending
from atoll.common.script_events import NOT_ON_THE_TAPE, report_line
from atoll.common.script_state import is_own_syncer
from atoll.common.state_machine import Wake
from atoll.common.wait_notice import REPORT_WAIT_AFTER_S
from atoll.errors import DivergedError, JoinError, NewPlanError, RefusedError, RunError, SyncerGoneError
from atoll.learner.data.rank_data import RankData
from atoll.learner.data.reader_watch import ReaderWatch
from atoll.learner.data.site_data import LeaderData, setup_of
from atoll.learner.endings import reason_of_error
from atoll.learner.exchange.action_executor import ActionExecutor
from atoll.learner.exchange.between_steps import BetweenSteps
from atoll.learner.exchange.core import LearnerCore, ToAgent
from atoll.learner.exchange.departure import PLANNED_EXIT, Departure
from atoll.learner.exchange.rescue import rescue
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.machine.events import (
    CaptureSeed,
    DataChecked,
    End,
    Interrupted,
    ShutdownRequested,
    StepSkipped,
    WaitCause,
)
from atoll.learner.machine.learner import LearnerMachine, LearnerState
from atoll.learner.process.agent_client import EXIT_WAIT_S
from atoll.learner.process.connection import CheckRanks, Connection, no_other_ranks, run_over
from atoll.learner.process.learner_log import LearnerLog
from atoll.learner.process.log_lines import (
    TransferLog,
    log_wait_at_end,
    pending_tokens,
    warn_at_the_end,
    warn_of_leaving,
)
from atoll.learner.process.signals import EXIT_TERMINATED, SHUTDOWN_TIMEOUT_S, DeferredInterrupt, Termination
from atoll.method.batch_share import SiteBatch
from atoll.method.weight_decay import StepDecay
from atoll.policy.notice_rules import SKIPS_REMEDY
from atoll.protocol.config import LAST_UPLOAD_NS, NO_LENGTH, Length, RunConfig
from atoll.protocol.messages import Report, SeedProgress, SessionId, Timings, UpdateReady
from atoll.protocol.plan import Plan, options_for_rest
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.site_link.agent_messages import AnchorOffered, InboxFreed, MessageReceived
from atoll.storage.logs.step_log import SessionLogs
from atoll.tensors.bits import CHAIN_MAX

_log = logging.getLogger("atoll")
WAKE_S = 0.25
SKIPS_PER_REPORT = 32
"""Skipped steps in a row that are a problem. A loss scale that begins at 2**32 needs about 20 to settle."""
SKIPS_MAX = 256
"""Skipped steps in a row that end the learner. They use up shared data, and a loss scale of 0 never recovers."""
RECONNECT_WAIT_S = 60.0
"""Most seconds that a planned exit waits for a syncer that is offline. A restart or a takeover takes less."""
WEIGHTS_GONE = (
    "the model no longer holds the weights of its last step; end the learner before you load, average or free them"
)
NEAR_THE_END = 0.8
FINISH_WAIT_S = 2.0
"""Seconds that a planned exit waits for the run to finish, if the progress has reached NEAR_THE_END.

The job's last step may have completed the run.
"""


class BoundaryStatus(NamedTuple):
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
    checkpoint_step: int = 0
    """The highest checkpoint number that this or another learner of the run may have used."""
    stop_timeout_s: float = 0.0
    """Seconds that a stop may take, by the measured steps and link."""
    accumulation: int = 0
    """Micro-batches in the next step; 0 if the script has not stated its batch."""
    batch_divisor: int = 1


class Rank(Protocol):
    """One process of a learner, as the API uses it: a `Driver`, or the leader or a follower of several ranks."""

    settings: RunConfig
    plan: Plan
    """The plan when the learner joined. The length may have been extended since."""
    timers: Timers
    interrupt: DeferredInterrupt
    termination: Termination
    report_hooks: list[Callable[[Report], Report]]

    @property
    def data(self) -> RankData:
        """The rows that this learner reads."""

    @property
    def status(self) -> BoundaryStatus:
        """Session, steps, and how far the run is."""

    def step(self, tokens: int, loss: float | None, skipped: bool, decay: StepDecay) -> End | None:
        """Handle an optimizer step. Returns why the learner has ended, if it has."""

    def hand_over(self, departure: Departure = PLANNED_EXIT) -> End:
        """End the session between two steps, and wait until its unmerged work is uploaded. All ranks call this."""

    def close(self, reason: Reason) -> None:
        """Release everything, and leave for this reason unless the session has ended."""


class Driver:
    """The `Rank` that runs the agent and the state machine. For `LearnerCore`, it is the `Host`."""

    def __init__(
        self,
        connection: Connection,
        executor: ActionExecutor,
        timers: Timers,
        logs: SessionLogs,
        offline_timeout_s: float,
    ) -> None:
        self.settings = connection.settings
        self.plan = connection.welcome.plan
        self.client = connection.client
        self.executor = executor
        self.timers = timers
        self.rescuer: ActionExecutor | None = executor
        """Copies the model for `rescue`; None if that is impossible."""
        self.interrupt = DeferredInterrupt()
        self.termination = Termination()
        self.data = LeaderData(setup_of(self.settings), self.client)
        self.check_ranks: CheckRanks = no_other_ranks
        self.batch: SiteBatch | None = None
        """The batch of the step that the script is training; None if it has not stated one."""
        self.counts_batch = False
        """Whether each step counts as that batch, whatever the script reports."""
        self.resumed_step = 0
        self._connection = connection
        self._step_logs = logs
        self._user_log = LearnerLog(connection.setup.address, self.client)
        self._skips_in_a_row = 0
        self._stop_timeout_s = 0.0
        self._offline_timeout_s = offline_timeout_s
        self._explained_at_step = -1
        self._saved_at_step = -1
        self._lent_anchors: set[int] = set()
        """Fragments whose copy buffers hold an anchor for the syncer, until it has recovered them."""
        session = SessionId(connection.setup.name, connection.welcome.generation)
        timeout_ns = int(offline_timeout_s * 1e9)
        is_local = is_own_syncer(connection.setup.address)
        self._core = LearnerCore(
            self, self.settings, connection.layout, session, executor, self.data, timeout_ns, is_local=is_local
        )
        self.report_hooks = self._core.report_hooks
        self._between_steps = BetweenSteps(self._core, self.client)
        self._reader_watch = ReaderWatch(self.data)
        self._is_closing = False
        self._abort_error: RunError | None = None

    @property
    def _machine(self) -> LearnerMachine:
        return self._core.machine

    @property
    def _name(self) -> str:
        return self._connection.setup.name

    @property
    def _address(self) -> str:
        return self._connection.setup.address

    @property
    def _is_borrowed(self) -> bool:
        """Whether the machine is only lent to the run while its owner is away."""
        return bool(self._connection.setup.lender_pid)

    @property
    def _sizes(self) -> Sequence[int]:
        return self._connection.layout.fragment_sizes

    @property
    def status(self) -> BoundaryStatus:
        machine = self._machine
        run = machine.run_progress
        return BoundaryStatus(
            session=self._core.session,
            steps=self._core.steps,
            progress=machine.progress,
            epochs=machine.epochs,
            length=machine.length,
            lr_factor=run.lr_factor,
            batch_ratio=run.batch_ratio,
            has_merged=self._user_log.has_merged,
            lr_scale=run.lr_scale,
            rollbacks=run.rollbacks,
            checkpoint_step=max(run.checkpoint_step, self.resumed_step),
            stop_timeout_s=self._stop_timeout_s,
            accumulation=0 if self.batch is None else self.batch.accumulation,
            batch_divisor=run.batch_divisor,
        )

    def start(self, timeout_s: float) -> None:
        """Wait until the model holds the run's parameters. Raises JoinError after `timeout_s` without a transfer."""
        self._step_logs.begin(self._core.session.generation)
        self.client.enable_restart(lambda: self._machine.agent_history(), self.settings.run_id)
        if self._connection.welcome.slot < CHAIN_MAX * self.settings.fragments:
            # The run is young. If this model equals its version 0, the agent downloads only the changes since then.
            self.executor.start(CaptureSeed(check=False))
        for inbox in range(self.settings.inboxes):
            self.send(InboxFreed(inbox))
        self._handle_agent_events(self._connection.events)
        self.termination.watch()
        try:
            self._wait(timeout_s)
        finally:
            if self._machine.state in (LearnerState.JOINING, LearnerState.OVER):
                self.termination.close()
        self.client.flush()  # The report that makes the learner ready must not wait for the first step.
        if self._machine.ended is not None:
            self.client.finish()
            raise self._error_of_join(self._machine.ended)
        self._follow_share()
        self._user_log.connection.joined = True
        self._reader_watch.start()
        if self.executor.async_copies:
            self._between_steps.start()

    def _error_of_join(self, end: End) -> BaseException:
        match end.ending:
            case Ending.PREEMPTED:
                return SystemExit(EXIT_TERMINATED)
            case Ending.NEW_PLAN:
                return NewPlanError(end.reason)
            case Ending.LOCKED_OUT:
                return RefusedError(end.reason)
            case Ending.RUN_OVER | Ending.PLANNED:
                return run_over(self._address, end.reason)
        return JoinError(end.reason)

    def step(self, tokens: int, loss: float | None, skipped: bool, decay: StepDecay) -> End | None:
        with self.boundary():
            return self._pass_boundary(tokens, loss, skipped, decay)

    @contextlib.contextmanager
    def boundary(self) -> Iterator[None]:
        """Hold the threads that work between steps, and raise their errors. Blocks may be nested."""
        with self.client.lock:
            if self._abort_error is not None:
                raise self._abort_error
            self._between_steps.raise_errors()
            self._reader_watch.raise_errors()
            yield

    def _pass_boundary(self, tokens: int, loss: float | None, skipped: bool, decay: StepDecay) -> End | None:
        self._handle_agent_events(self.client.poll())
        if self.client.pipe is None:  # The old agent's last events are handled now, so the next one can start.
            self._handle_agent_events(self.client.poll())
        self._wait(math.inf)  # Ctrl-C may have ended the previous step's wait.
        self.data.record_step()  # A skipped step has read its rows too, and the other ranks count them.
        can_train = not self._machine.over and self._machine.waiting is None
        if tokens and not skipped and can_train:
            tokens = self.counted_tokens(tokens)
            self._count_step(tokens, loss or 0.0, decay)
            if self.data.requests.must_wait:
                self._core.handle(DataChecked(must_wait=True))
            self._wait(math.inf)
            self.client.flush()
            self._user_log.record_step(self._machine.progress, tokens, loss)
            self._follow_stop_cost()
        elif can_train:
            self._skip_step()
            self._wait(math.inf)
            self.client.flush()
        self.data.poll()  # This step may have begun a new session, which has no rows yet.
        self._follow_share()
        end = self._machine.ended
        return None if end is None else self._save_last_work(end)

    def _follow_share(self) -> None:
        """Give the next step of an elastic site its accumulation."""
        accumulation = self._machine.run_progress.accumulation
        if self.batch is not None and accumulation not in (0, self.batch.accumulation):
            self.batch = replace(self.batch, accumulation=accumulation)

    def _follow_stop_cost(self) -> None:
        """Adapt the time limit of a stop, and warn if the learner may get less time than it needs."""
        cost = self._machine.stop_cost
        if self._is_borrowed:  # The agent uploads after the learner has exited.
            cost = cost._replace(upload_s=0.0)
        self._stop_timeout_s = cost.timeout_s
        self.termination.allow(cost.timeout_s)
        self._user_log.warn_of_slow_stop(cost, self.termination.stated_timeout_s)

    def counted_tokens(self, reported_tokens: int) -> int:
        """Return the tokens of a step. A recipe also counts padding and masked tokens, which scripts may leave out."""
        return self.batch.tokens if self.batch is not None and self.counts_batch else reported_tokens

    def hand_over(self, departure: Departure = PLANNED_EXIT) -> End:
        with self.boundary():
            self._between_steps.stop()
            self._reader_watch.stop()
        if not departure.has_trained_weights:
            self._leave(departure.reason, WEIGHTS_GONE)
            return End(Ending.PLANNED, str(departure.reason))
        self.client.hurry_restart()
        self._handle_messages_while(RECONNECT_WAIT_S, lambda: self._machine.may_reconnect_soon(self.now_ns()))
        self._handle_messages_while(FINISH_WAIT_S, self._may_finish_soon)
        deadline_ns = self.termination.deadline_ns or self.now_ns() + LAST_UPLOAD_NS
        is_yielding = self._is_borrowed and self.termination.deadline_ns is not None
        self._core.handle(ShutdownRequested(deadline_ns, is_yielding, departure.reason))
        self._wait(math.inf)
        assert self._machine.ended is not None
        return self._save_last_work(self._machine.ended, departure.reason.code)

    def _may_finish_soon(self) -> bool:
        return self._machine.state is LearnerState.TRAINING and self._machine.progress >= NEAR_THE_END

    def _handle_messages_while(self, limit_s: float, is_worth_waiting: Callable[[], bool]) -> None:
        """Handle the syncer's messages for up to `limit_s`, unless SIGTERM has left no time for that."""
        self._handle_agent_events(self.client.poll())
        until_s = time.monotonic() + limit_s
        while is_worth_waiting() and time.monotonic() < until_s and self.termination.deadline_ns is None:
            self._handle_agent_events(self.client.wait(WAKE_S))

    def _save_last_work(self, end: End, reason: ReasonCode = ReasonCode.INTERRUPTED) -> End:
        """Wait for the agent's last upload, or save the model on this machine if the run may be lost.

        Returns `end`. If the syncer is lost, the result also has the instructions for continuing from the saved model.
        """
        if end.ending.has_lost_syncer:
            rescue_text = self._rescue()
            if rescue_text is not None:
                report_line(rescue_text, is_local=True)
                return replace(end, rescue=rescue_text)
        elif end.ending in (Ending.PREEMPTED, Ending.PLANNED, Ending.NEW_PLAN):
            is_yielding = self._is_borrowed and self.termination.deadline_ns is not None
            if end.ending is not Ending.NEW_PLAN and not is_yielding:
                self._rescue_and_log(script_ended=end.ending is Ending.PLANNED)
            unsent = self._machine.unsent_work
            if unsent is not None:
                warn_of_leaving(self._name, self._sizes, unsent, self._machine.progress, reason)
                return end
            if end.ending is Ending.PLANNED:
                self._log_leaving("uploading its last work")
            self._wait_for_upload()
        return end

    def _wait_for_upload(self) -> None:
        """Wait for the agent's last upload. The other ranks wait too, because their exit may kill the whole job."""
        left_s = self.termination.left_s
        limit_s = LAST_UPLOAD_NS / 1e9 if left_s is None else left_s
        if self._user_log.connection.store_fails:  # No merge will come.
            limit_s = min(limit_s, SHUTDOWN_TIMEOUT_S)
        self.client.wait_for_end(limit_s)
        if self.client.goodbye is None:
            self._log_leaving("its last upload did not end, so see `atoll status` for lost work")

    def _log_leaving(self, text: str) -> None:
        _log.warning("learner %s leaves at %.0f%% of the run; %s", self._name, 100 * self._machine.progress, text)

    def abort(self, error: RunError) -> None:
        """Leave the run at once, from any thread. The next boundary raises `error`, and `close` must still follow."""
        with self.client.lock:
            is_preempted = self.termination.deadline_ns is not None
            if self._is_closing or is_preempted or self._machine.ended is not None:
                return
            self._abort_error = error
            self._reader_watch.stop()
            reason = reason_of_error(error)
            warn_of_leaving(self._name, self._sizes, self._machine.ledger, self._machine.progress, reason.code)
            with contextlib.suppress(RunError):
                self._core.handle(Interrupted(reason))
            self.client.wait_for_end(EXIT_WAIT_S)

    def close(self, reason: Reason) -> None:
        with self.client.lock:
            self._is_closing = True
        self._between_steps.stop()
        self._reader_watch.stop()
        self._user_log.report_activity(self._machine)
        end = self._machine.ended
        if end is not None and end.ending is Ending.PREEMPTED:
            self.termination.close()  # The upload is over, and the wrapper must be signaled before other ranks exit.
        if end is None:
            self._leave(reason)
        elif end.has_final_model:
            warn_at_the_end(self._name, self._sizes, self._machine.ledger)
        elif end.ending is Ending.RUN_OVER:
            _log.warning("%s while this learner was disconnected; its last work is not merged", end.reason)
        self.executor.drop_copies()
        self.client.finish()
        self._step_logs.close()
        self.termination.close()

    def _leave(self, reason: Reason, cause: str = "") -> None:
        """End a session that is still running, without uploading its unmerged work."""
        if self.termination.deadline_ns is not None:
            reason = Reason(ReasonCode.YIELDED if self._is_borrowed else ReasonCode.INTERRUPTED)
        warn_of_leaving(self._name, self._sizes, self._machine.ledger, self._machine.progress, reason.code, cause)
        with contextlib.suppress(RunError):
            self._core.handle(Interrupted(reason))
        script_ended = reason.code in (ReasonCode.LEFT, ReasonCode.STOPPING, ReasonCode.JOB_ENDED)
        if script_ended or reason.code is ReasonCode.INTERRUPTED:
            self._rescue_and_log(script_ended=script_ended)

    def _rescue(self, *, script_ended: bool = False) -> str | None:
        """Save the model if the run may be lost. Returns a sentence about the result; None if there was no need."""
        is_unsaved = self._user_log.connection.store_fails and self._machine.holds_run_model
        if not is_unsaved and not self._machine.must_save(self.now_ns(), script_ended=script_ended):
            return None
        if self.rescuer is None:
            return "its model is spread over ranks that have ended, so only the script can save it"
        plan = replace(self.plan, length=self._machine.length)
        options = options_for_rest(plan, self._machine.progress)
        return rescue(self._connection, self.rescuer, self._core.session, options)

    def _rescue_and_log(self, *, script_ended: bool = False) -> None:
        rescue_text = self._rescue(script_ended=script_ended)
        if rescue_text is not None:
            cause = "the run's store fails" if self._user_log.connection.store_fails else "the syncer is offline"
            _log.warning("learner %s ends while %s; %s", self._name, cause, rescue_text, extra=NOT_ON_THE_TAPE)

    # ------------------------------------------------------------ called by the core

    def now_ns(self) -> int:
        return time.monotonic_ns()

    def send(self, item: ToAgent) -> None:
        if isinstance(item, AnchorOffered):
            self._lent_anchors.add(item.request.fragment)
        self.client.send(item)

    def divert(self, fragment: int) -> None:
        self.client.memory.divert(fragment)

    def timings(self) -> Timings:
        return self.timers.timings()

    def on_session_replaced(self, old: LearnerMachine) -> None:
        if old.holds_run_model:
            _log.warning(
                "the syncer at %s no longer has this session of learner %s and granted a new one, as after a rollback; "
                "unmerged work of %.0f tokens is lost, and the parameters are loaded from the run again",
                self._address,
                self._name,
                pending_tokens(self._sizes, old.ledger),
            )
        self._step_logs.begin(self._core.session.generation)
        self.timers.restart()
        self.client.memory.steps = 0

    # ------------------------------------------------------------ steps and waits

    def _count_step(self, tokens: int, loss: float, decay: StepDecay) -> None:
        self._skips_in_a_row = 0
        step = self._machine.ledger.steps + 1
        if not math.isfinite(loss):
            raise DivergedError(
                f"the loss of step {step} of learner {self._name} is not finite; it left the run (if the batch has no "
                "targets, omit it, or pass tokens=0 or skipped=True)"
            )
        if self._machine.counts_steps:
            # The log comes before the report, so that a crash leaves no reported step without its line.
            self._step_logs.write(tokens, loss)
            self.client.memory.steps = step
        self._check_termination()
        self._core.step(tokens, loss, decay)

    def _skip_step(self) -> None:
        """Pass a step that did not train. Raises DivergedError after too many in a row."""
        self._skips_in_a_row += 1
        if self._skips_in_a_row >= SKIPS_MAX:
            raise DivergedError(
                f"the last {SKIPS_MAX} steps of learner {self._name} were skipped or had tokens=0, so it left the run; "
                f"{SKIPS_REMEDY}"
            )
        if self._skips_in_a_row % SKIPS_PER_REPORT == 0 and self._machine.counts_steps:
            self._core.report_skipped(self._skips_in_a_row)
        self._check_termination()
        self._core.handle(StepSkipped())

    def _handle_agent_events(self, items: list[Any]) -> None:
        """Pass the agent's events to the logs and to the state machine."""
        self._user_log.report_activity_if_due(self._machine)
        for item in items:
            self._user_log.connection.receive(item, self._machine.progress)
            self._core.handle(item)
            message = item.message if isinstance(item, MessageReceived) else None
            self._user_log.problems.receive(message)
            if isinstance(message, UpdateReady) and message.fragment in self._lent_anchors:
                self._lent_anchors.remove(message.fragment)
                self.client.memory.free_copy(message.fragment)
        self._user_log.problems.log_due(time.monotonic())

    def _wait(self, timeout_s: float) -> None:
        """Block while the machine waits. `timeout_s` limits only the wait for the first parameters."""
        if self._machine.waiting is None:
            return
        began_s = time.monotonic()
        deadline_s = began_s + timeout_s
        memory = self.client.memory
        transfers = TransferLog(self.settings.fragments, memory.progress_bytes, time.monotonic())
        while (cause := self._machine.waiting) is not None:
            if self.executor.captures or self.executor.updates:
                self._core.end_copies(len(self.executor.captures), len(self.executor.updates))
                continue
            self._log_transfers(transfers, cause)
            if cause is WaitCause.PARAMETERS:
                self._check_joining(timed_out=time.monotonic() >= deadline_s + transfers.busy_s)
            elif cause is WaitCause.DATA:
                self._check_data()
            elif cause is WaitCause.PAUSE:
                self._send_offsets()
                self.check_ranks(self.termination)
                deadline_s = time.monotonic() + timeout_s
            elif cause is WaitCause.BUDGET:
                self._wait_at_end(waited_s=time.monotonic() - began_s)
            items = self._receive_while_waiting(cause, transfers)
            received_s = time.monotonic()
            self._handle_agent_events(items or [Wake()])
            deadline_s += time.monotonic() - received_s  # Copying a large model does not count toward the timeout.
            self._check_termination()
            if self.interrupt.noted:
                break
        memory.waiting = False

    def _log_transfers(self, transfers: TransferLog, cause: WaitCause) -> None:
        loaded = self._machine.loaded_fragments
        moved_bytes = self.client.memory.progress_bytes
        is_explained = self._user_log.problems.is_blocked
        transfers.update(cause, loaded, moved_bytes, time.monotonic(), is_explained=is_explained)

    def _receive_while_waiting(self, cause: WaitCause, transfers: TransferLog) -> list[Any]:
        """Wait up to WAKE_S for events from the agent, and return them."""
        # The flag keeps the agent from reporting this learner as idle. A learner without data should count as idle, so
        # that no slot waits for it.
        self.client.memory.waiting = cause is not WaitCause.DATA
        with self.timers.timed(cause.value):
            items = self.client.wait(WAKE_S)
        for item in items:
            if isinstance(item, MessageReceived) and isinstance(item.message, SeedProgress):
                transfers.on_seed_progress(item.message, time.monotonic())
        return items

    def _send_offsets(self) -> None:
        """Send the position in the data during a pause, because a new recipe or a rollback may follow."""
        self.data.files.send_offsets()
        self.data.poll()

    def _wait_at_end(self, waited_s: float) -> None:
        """Say why this learner has stopped, and save its model if the run may be lost. Each happens once."""
        if waited_s < REPORT_WAIT_AFTER_S:  # The last slot usually closes within a round trip.
            return
        self.check_ranks(self.termination)
        if self._explained_at_step != self._core.steps:
            self._explained_at_step = self._core.steps
            log_wait_at_end(self._offline_timeout_s, is_offline=self._user_log.connection.is_offline)
        # Saving needs the buffers from which a recovering syncer reads.
        is_lending = self._lent_anchors and not self._user_log.connection.is_offline
        if self._saved_at_step != self._core.steps and not is_lending:
            rescue_text = self._rescue()
            if rescue_text is not None:
                self._saved_at_step = self._core.steps
                _log.warning("learner %s waits; %s", self._name, rescue_text, extra=NOT_ON_THE_TAPE)

    def _check_data(self) -> None:
        """End a wait for unreadable files if they work again, here or at another site."""
        self.data.poll()
        self.check_ranks(self.termination)
        self._core.handle(DataChecked(self.data.requests.must_wait))

    def _check_termination(self) -> None:
        """Pass SIGTERM on to the machine."""
        if self.termination.deadline_ns is not None:
            self.client.hurry_restart()
            self._core.handle(ShutdownRequested(self.termination.deadline_ns, yielding=self._is_borrowed))

    def _check_joining(self, *, timed_out: bool) -> None:
        """Raise JoinError if the first parameters cannot arrive."""
        eviction = self._user_log.connection.eviction
        if eviction is not None:
            raise JoinError(eviction)
        trouble = self.client.bulk_trouble
        if trouble is not None and timed_out:
            raise SyncerGoneError(
                f"the syncer at {self._address} answers, but its shard at {trouble.target} does not. {trouble.reason}"
            )
        if timed_out:
            raise JoinError(
                f"no first parameters arrived from {self._address} in time; check the learner that uploads them, or "
                "raise timeout_s"
            )
