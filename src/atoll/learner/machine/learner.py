"""The learner's state machine: decides at every step boundary.

    joining --all first parameters adopted--> training --last slot closed--> finishing --all applied--> over

A *boundary* is the moment between two training steps, at which the model may be read and written. The machine
captures fragments and changes the model when the driver sends `Stepped`, or at once while the training thread waits
anyway. `waiting` names the cause of such a wait; the driver blocks until it is None. Work that does not touch the model
needs no boundary: a finished capture is announced at once, and a downloaded update begins its way to the device.
"""

from dataclasses import replace
from enum import StrEnum
from statistics import median_low
from typing import assert_never

from atoll.common.endings import Ending
from atoll.common.state_machine import Table, Wake
from atoll.learner.machine.anchor_requests import AnchorRequests
from atoll.learner.machine.capture import CapturePlanner
from atoll.learner.machine.estimate import ProgressEstimate
from atoll.learner.machine.events import (
    NEW_SHARE,
    AgentRestarted,
    Captured,
    CaptureSeed,
    DataChecked,
    End,
    Interrupted,
    LearnerAction,
    LearnerEvent,
    Restart,
    SendMessage,
    ShutdownRequested,
    Stepped,
    StepSkipped,
    UpdateApplied,
    WaitCause,
)
from atoll.learner.machine.final_round import FinalRoundState
from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.incoming import IncomingUpdates
from atoll.learner.machine.ledger import LearnerLedger
from atoll.learner.machine.link import LinkEstimate
from atoll.learner.machine.offline import MAY_HAVE_FINISHED, SyncerContact
from atoll.learner.machine.outgoing import OutgoingContributions
from atoll.learner.machine.shutdown import Shutdown, StopCost
from atoll.learner.machine.slot_forecast import Forecast
from atoll.learner.machine.step_clock import RECENT_STEPS, StepClock
from atoll.policy.link_fit import LinkFit
from atoll.protocol.config import LAST_UPLOAD_NS, SECOND_NS, SYNCER_WAIT_NS, Length, RunConfig
from atoll.protocol.data_messages import DataGranted
from atoll.protocol.messages import (
    Admitted,
    Advice,
    AdviceKind,
    AnchorQuery,
    AnchorRequest,
    Declare,
    FinalRound,
    Finished,
    Finishing,
    Leave,
    Outcome,
    Pace,
    Progress,
    RefusalKind,
    Refuse,
    Replaced,
    Report,
    SeedProgress,
    SeedRequest,
    ShardsAt,
    SyncerMessage,
    Timings,
    UpdateReady,
    Welcome,
)
from atoll.protocol.problems import Problems
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.site_link.agent_messages import (
    AgentHistory,
    Handover,
    MessageReceived,
    StreamLost,
    UpdateArrived,
    UploadDone,
)
from atoll.tensors.bits import BITS, PLAIN, wire_bytes
from atoll.tensors.layout import Layout

LAST_MESSAGE_NS = SECOND_NS // 2
"""Time that the agent reserves for its last message, before it is killed together with its learner."""


class LearnerState(StrEnum):
    """The phase of one session."""

    JOINING = "joining"
    TRAINING = "training"
    FINISHING = "finishing"
    OVER = "over"


class LearnerCause(StrEnum):
    """Reasons for a session to enter its next phase."""

    ADOPTED = "adopted"
    """The learner has loaded the run's model."""
    LAST_SLOT_CLOSED = "last slot closed"
    FINISHED = "finished"
    ENDED = "ended"


LEARNER = Table(
    name="learner",
    initial=LearnerState.JOINING,
    final=frozenset({LearnerState.OVER}),
    rows={
        (LearnerState.JOINING, LearnerCause.ADOPTED): LearnerState.TRAINING,
        (LearnerState.TRAINING, LearnerCause.LAST_SLOT_CLOSED): LearnerState.FINISHING,
        (LearnerState.FINISHING, LearnerCause.FINISHED): LearnerState.OVER,
        (LearnerState.JOINING, LearnerCause.ENDED): LearnerState.OVER,
        (LearnerState.TRAINING, LearnerCause.ENDED): LearnerState.OVER,
        (LearnerState.FINISHING, LearnerCause.ENDED): LearnerState.OVER,
    },
)


class LearnerMachine:
    """State machine of one session.

    Args:
        config: The run's settings, from the syncer's Welcome.
        layout: The model's fragments.
        generation: Number of the session, from the same Welcome.
        offline_timeout_ns: How long the learner trains without a syncer.
        is_rejoining: The syncer has lost the previous session. Training goes on, but its steps do not count until the
            run's parameters have arrived.
        async_copies: Captures and updates run in the background, and report their end with an event.
    """

    def __init__(
        self,
        config: RunConfig,
        layout: Layout,
        generation: int,
        *,
        offline_timeout_ns: int = SYNCER_WAIT_NS,
        is_rejoining: bool = False,
        async_copies: bool = False,
        is_local: bool = False,
    ) -> None:
        self.state = LEARNER.initial
        self.ended: End | None = None
        self.ledger = LearnerLedger.empty(len(layout.fragments))
        self.unsent_work: LearnerLedger | None = self.ledger
        """The token counts from before the session's end; None if the agent has taken over the unmerged work."""
        self.fragments = [
            LearnerFragment(fragment, {bits: wire_bytes(fragment, config.payload, bits) for bits in BITS}, ledger)
            for fragment, ledger in zip(layout.fragments, self.ledger.fragments, strict=True)
        ]
        self._config = config
        self._generation = generation
        self._term = 0
        self._holder = ""
        """The syncer that has last confirmed the session, with its `_term`. Both come from its `Welcome`."""
        self._is_rejoining = is_rejoining
        self._lacks_data = False
        self._reported_steps = 0
        self._wait_reported_ns: int | None = None
        """Time of the newest report since the last step that says that this learner waits."""
        self._now_ns = 0
        self._actions: list[LearnerAction] = []

        act = self._actions.append
        self._clock = StepClock(config.average_rate)
        self._contact = SyncerContact(config, wait_ns=offline_timeout_ns)
        self._estimate = ProgressEstimate(config)
        self._link = LinkEstimate(LinkFit.of(config, layout), is_local=is_local)
        self._forecast = Forecast(config, self.ledger, self._clock.step_ns, is_local=is_local)
        self._outgoing = OutgoingContributions(
            config, self.fragments, self.ledger, self._link, act, async_copies=async_copies
        )
        self._incoming = IncomingUpdates(
            config, self.fragments, generation, self._outgoing, self._forecast, act, async_copies=async_copies
        )
        self._anchor_requests = AnchorRequests(config, self.fragments, act)
        self._final_round = FinalRoundState(config, self.fragments, self._outgoing, act)
        self._shutdown = Shutdown(config, self.fragments, self._outgoing)

    # ------------------------------------------------------------ what the driver may ask

    @property
    def waiting(self) -> WaitCause | None:
        """Why training must wait now; None if it may go on.

        The machine waits for nothing else, so a slow link or syncer does not stall decoupled training (R9).
        """
        if self.state is LearnerState.OVER:
            return None
        if self._contact.is_paused and self._clock.is_at_boundary and self._shutdown.request is None:
            return WaitCause.PAUSE
        if self.state is LearnerState.FINISHING:
            return WaitCause.FINISH
        if self._shutdown.request is not None:
            return WaitCause.SHUTDOWN
        if self.state is LearnerState.JOINING:
            return None if self._is_rejoining else WaitCause.PARAMETERS
        if self._contact.connected and not self.run_progress.begun:  # Only the syncer can signal the start.
            return WaitCause.START
        if self._clock.is_at_boundary and self._is_update_overdue():
            return WaitCause.LOCK
        if self._lacks_data:
            return WaitCause.DATA
        if self._clock.is_at_boundary and self._is_budget_spent():
            return WaitCause.BUDGET
        return None

    def _is_budget_spent(self) -> bool:
        """Return whether another step would overspend. The last slot of a synchronous mode needs `overlap` more."""
        return self._estimate.is_at_end and not (self._config.locked and self._contact.connected)

    @property
    def loaded_fragments(self) -> int:
        """Number of fragments that have their first parameters or, at the end of the run, their final ones."""
        loaded = [fragment for fragment in self.fragments if fragment.anchor is not None]
        if self.state is LearnerState.FINISHING:
            loaded = [fragment for fragment in loaded if fragment.passed_slot > self._last_regular_slot]
        return len(loaded)

    @property
    def counts_steps(self) -> bool:
        """Whether the next step counts. A rejoining learner ignores steps until it has the run's parameters."""
        return self.state is not LearnerState.JOINING

    @property
    def over(self) -> bool:
        """Whether the learner has ended."""
        return self.state is LearnerState.OVER

    @property
    def progress(self) -> float:
        """Progress of the run, 0 to 1, for schedules."""
        return self._estimate.progress

    @property
    def may_lose_work(self) -> bool:
        """Whether merges have been missing for so long that the run will keep only one learner's work."""
        return self._estimate.may_lose_work

    @property
    def epochs(self) -> float:
        """Passes of the whole fleet over the data."""
        return self._estimate.epochs

    @property
    def length(self) -> Length:
        """The length of the run."""
        return self._estimate.length

    @property
    def run_progress(self) -> Progress:
        """The syncer's newest progress message, which also carries the run's changes to the hyperparameters."""
        return self._estimate.received

    @property
    def holds_run_model(self) -> bool:
        """Whether the model holds values of the run, from this session or an earlier one."""
        return self._is_rejoining or all(fragment.anchor is not None for fragment in self.fragments)

    @property
    def stop_cost(self) -> StopCost:
        """How long a stop would take now."""
        recent_ns = self._clock.recent_ns
        return StopCost(
            step_s=median_low(recent_ns or [0]) / 1e9,
            upload_s=self._link.model_upload_s,
            round_s=self._forecast.round_ns / 1e9,
            is_certain=len(recent_ns) == RECENT_STEPS,
        )

    def must_save(self, now_ns: int, *, script_ended: bool = False) -> bool:
        """Return whether the learner must save its model if it ends now, because the run may be lost (R28)."""
        if self._contact.connected or self._contact.is_paused or not self.holds_run_model:
            return False
        gave_up = self.ended is not None and self.ended.ending.has_lost_syncer
        return gave_up or script_ended or self._contact.is_overdue(now_ns)

    def may_reconnect_soon(self, now_ns: int) -> bool:
        """Return whether the connection is lost, but for no longer than a restart of the agent or the syncer takes."""
        contact = self._contact
        return not (self.over or contact.connected or contact.is_paused or contact.is_overdue(now_ns))

    def agent_history(self) -> AgentHistory:
        """Return the state with which a new agent of this session starts. `AgentRestarted` sends it the rest."""
        versions = [fragment.newest_local_version for fragment in self.fragments]
        held = tuple((index, version) for index, version in enumerate(versions) if version is not None)
        full = self.full_inboxes()
        free = tuple(inbox for inbox in range(self._config.inboxes) if inbox not in full)
        return AgentHistory(self._generation, held, free, self._term, self._holder)

    def full_inboxes(self) -> list[int]:
        """Return the inboxes that hold updates which are not applied yet."""
        arrived = [fragment.arrived.inbox for fragment in self.fragments if fragment.arrived is not None]
        applying = [fragment.applying.update.inbox for fragment in self.fragments if fragment.applying is not None]
        return arrived + applying

    @property
    def _last_regular_slot(self) -> int:
        """Highest slot that a contribution may target before the final round."""
        if self._final_round.last_slot is None:
            return self._estimate.slot_limit
        return self._final_round.last_slot

    # ------------------------------------------------------------ events

    def handle(self, event: LearnerEvent, *, now_ns: int) -> list[LearnerAction]:
        """Handle one event at monotonic time `now_ns`. Returns the actions to carry out, in order."""
        assert now_ns >= self._now_ns, "the driver's clock is monotonic"
        self._now_ns = now_ns
        if self.over:
            return []
        self._dispatch(event)
        self._update_estimate()
        if self._clock.is_at_boundary and not self.over:
            self._shutdown.begin_restart(now_ns)
        if self._clock.is_at_boundary and self.waiting is not None:
            self._advance_wait()
        self._clock.end_event(now_ns, is_waiting=self.waiting is not None)
        actions = self._actions.copy()
        self._actions.clear()
        return actions

    def _update_estimate(self) -> None:
        self._estimate.advance(self.ledger.steps, self._forecast.round_steps)
        self._contact.record_position(self._now_ns, is_at_end=self._is_budget_spent())

    def _dispatch(self, event: LearnerEvent) -> None:  # noqa: C901 (one flat case per type)
        match event:  # The most frequent cases come first.
            case Stepped():
                self._clock.reach_boundary()
                self._on_stepped(event)
            case MessageReceived():
                self._on_message(event.message, event.at_ns)
            case Wake():
                pass
            case UploadDone():
                self._outgoing.on_upload_done(event)
            case UpdateArrived():
                self._on_update_arrived(event)
            case UpdateApplied():
                self._incoming.on_applied(event.fragment, self._now_ns)
            case Captured():
                self._on_captured(event)
            case StreamLost():
                self._on_stream_lost(event)
            case AgentRestarted():
                self._send_again()
            case Interrupted():
                self._leave(event.reason)
                self._end(Ending.PLANNED, str(event.reason))
            case StepSkipped():
                self._on_step_skipped()
            case DataChecked():
                self._clock.reach_boundary()
                self._lacks_data = event.must_wait
            case ShutdownRequested():
                self._on_shutdown_requested(event)
            case _:
                assert_never(event)

    def _on_stream_lost(self, event: StreamLost) -> None:
        self._anchor_requests.clear()
        self._contact.disconnect(event.refusal, self._now_ns)
        self._contact.awaits_agent = event.of_agent

    def _on_shutdown_requested(self, request: ShutdownRequested) -> None:
        self._shutdown.receive(request)
        if request.script_reason is not None:
            self._clock.reach_boundary()

    # ------------------------------------------------------------ messages of the syncer

    def _on_message(self, message: SyncerMessage, received_ns: int) -> None:  # noqa: C901 (one flat case per type)
        match message:
            case Pace():
                self._on_pace(message, received_ns)
            case UpdateReady():
                self._on_update_ready(message, received_ns)
            case Outcome():
                self._incoming.receive_outcome(message)
            case Welcome():
                self._on_welcome(message, received_ns)
            case Refuse():
                self._on_refuse(message)
            case Replaced():
                self._end(Ending.EVICTED, message.reason)
            case SeedRequest():
                self._on_seed_request()
            case AnchorRequest():
                self._anchor_requests.add(message)
            case Finishing() | FinalRound() | Finished():
                self._final_round.receive(message)
            case Advice(kind=AdviceKind.PAUSED):
                self._contact.pause()
            case Advice(kind=AdviceKind.RESTART):
                self._shutdown.restart = Restart(ReasonCode.NEW_RECIPE, message.text)
            case Advice() | Problems() | SeedProgress():
                pass  # The driver logs these.
            case ShardsAt() | AnchorQuery() | Admitted() | DataGranted():
                pass  # The agent and the data's leases handle these.
            case _:
                assert_never(message)

    def _on_welcome(self, message: Welcome, received_ns: int) -> None:
        assert message.generation == self._generation
        self._term = message.term
        self._holder = message.holder
        self._contact.reconnect()
        self._estimate.receive(message.progress, message.slot, self.ledger.steps)
        if self.state is LearnerState.JOINING:
            self._forecast.joined_slot = message.slot
        self._forecast.receive_slot(message.slot, message.slot_interval_ns, received_ns)

    def _on_pace(self, message: Pace, received_ns: int) -> None:
        self._forecast.receive_slot(message.slot, message.slot_interval_ns, received_ns)
        self._estimate.receive(message.progress, message.slot, self.ledger.steps)
        self._forecast.receive_pace(message, received_ns)

    def _on_update_ready(self, message: UpdateReady, received_ns: int) -> None:
        self._contact.record_served_model()
        self._anchor_requests.cancel(message.fragment)
        self._incoming.note_announced(message, received_ns)
        fragment = self.fragments[message.fragment]
        if message.coded_bytes and message.bits in fragment.wire_bytes:
            size_ratio = message.coded_bytes / fragment.wire_bytes[message.bits]
            self._link.down.add_size_ratio(message.fragment, size_ratio)

    def _on_seed_request(self) -> None:
        if self.state is LearnerState.JOINING:
            self._actions.append(CaptureSeed())

    def _on_refuse(self, message: Refuse) -> None:
        """End the session. The agent forwards only refusals that end it."""
        if message.kind == RefusalKind.FINISHED:
            self._end(Ending.RUN_OVER, message.message)
        elif message.kind == RefusalKind.DATA:
            self._end(Ending.REFUSED, message.message)
        elif message.kind in (RefusalKind.NEW_PLAN, RefusalKind.OTHER_PLAN, RefusalKind.CHECKPOINT):
            self._end(Ending.NEW_PLAN, message.message)
        elif message.kind == RefusalKind.TICKET:
            self._end(Ending.LOCKED_OUT, message.message)
        else:
            self._end(Ending.EVICTED, message.message)

    # ------------------------------------------------------------ the boundary

    def _on_stepped(self, event: Stepped) -> None:
        """Count the step, apply the updates that have arrived, and capture the fragments that are due."""
        if self.state is LearnerState.JOINING and self._is_rejoining:
            self._step_uncounted(event)
            return
        assert self.state is LearnerState.TRAINING, "step() comes after the first parameters and before the end"
        self._count_step(event)
        self._record_applied(event)
        self._link.choose_bits(self._forecast.round_ns, is_remote=self._forecast.is_remote)
        if self._incoming.begins_during_steps and not self._may_finish():
            # Captures go first, or a slow learner, which finds a new update at every boundary, would never contribute.
            self._incoming.apply_outcomes()
            self._capture_planned()
        self._apply_arrived()
        if self._may_finish():
            self._enter_finish()
            return
        if self._config.locked:
            self._outgoing.capture_in_turn(self._forecast.closed_slot, self._last_regular_slot, self._now_ns)
        elif not self._incoming.begins_during_steps:
            self._capture_planned()
        self._report_if_due(is_surplus=event.surplus)
        self._restart_if_asked()
        self._give_up_if_overdue()

    def _restart_if_asked(self) -> None:
        """Begin to hand the work over if the syncer has asked for a restart, and can still receive it (R46)."""
        if self.run_progress.must_restart and self._contact.connected and self._shutdown.restart is None:
            self._shutdown.restart = NEW_SHARE

    def _on_step_skipped(self) -> None:
        """Let a learner that skips all its steps still shut down, and end with the run."""
        self._clock.reach_boundary()
        if self.state is LearnerState.TRAINING and self._may_finish():
            self._enter_finish()

    def _count_step(self, event: Stepped) -> None:
        self.ledger.step(event.tokens, event.loss)
        if event.decay:
            for fragment in self.fragments:
                fragment.count_decay(event.decay)
        self._estimate.passes += event.passes
        self._estimate.has_private_data = event.private
        self._clock.end_step(self._now_ns)
        self._wait_reported_ns = None
        self._update_estimate()

    def _record_applied(self, event: Stepped) -> None:
        for fragment in event.applied:
            self._incoming.on_applied(fragment, self._now_ns)

    def _capture_planned(self) -> None:
        # The last step stays for the final round. A fragment without work in it would get no update in fp32 (R22).
        if self._contact.connected and not self._estimate.is_at_end:
            self._outgoing.capture_planned(self._planner(), self._now_ns)

    def _planner(self) -> CapturePlanner:
        has_been_idle = not self._outgoing.unsettled and self._forecast.is_round_since_outcome
        horizon = self._forecast.horizon(
            now_ns=self._now_ns,
            last_slot=self._estimate.slot_limit,
            copy_ns=self._outgoing.copy_ns.get(),
            may_probe=has_been_idle,
        )
        sizes_bytes = [self._outgoing.expected_bytes(index, self._link.bits) for index in range(len(self.fragments))]
        return CapturePlanner(self._config, horizon, self.fragments, sizes_bytes)

    def _report_if_due(self, *, is_surplus: bool) -> None:
        """Report once per slot, and at every step after the last epoch, so that the run ends without delay."""
        is_past_last_epoch = self.length.epochs > 0 and (self.progress >= 1 or is_surplus)
        is_slot_over = self.ledger.steps - self._reported_steps >= self._config.slot_steps
        if is_slot_over or (is_past_last_epoch and self._contact.connected):
            self._report()

    def _report_wait(self) -> None:
        """Report that this learner has stopped. The syncer may be unable to act on that yet, so repeat it."""
        reported_ns = self._wait_reported_ns
        is_due = reported_ns is None or self._now_ns >= reported_ns + self._config.heartbeat_interval_ns
        if is_due and self._contact.connected:
            self._wait_reported_ns = self._now_ns
            self._report(is_waiting=True)

    def _report(self, *, is_waiting: bool = False) -> None:
        self._reported_steps = self.ledger.steps
        forecast = self._forecast
        link = self._link.speed(forecast.round_trip_ns, forecast.queue_ns, is_remote=forecast.is_remote)
        delay = self._incoming.delays.take_mean()
        report = Report(
            self.ledger.counters(),
            link=link,
            passes=self._estimate.passes,
            delay=delay,
            progress=self.progress,
            is_waiting=is_waiting,
        )
        self._actions.append(SendMessage(report))

    def _give_up_if_overdue(self) -> None:
        """End the session if the syncer has been offline for too long."""
        reason = self._contact.reason_to_give_up(self._now_ns)
        if reason is not None:
            unmerged = f"{self._forecast.steps_since_closing} steps that this learner trained meanwhile are not merged"
            ending = Ending.SYNCER_ABSENT_AT_END if self._estimate.is_at_end else Ending.SYNCER_ABSENT
            self._end(ending, f"{reason}; {unmerged}")

    def _step_uncounted(self, event: Stepped) -> None:
        """Handle a step made while rejoining. It does not count, because the run's parameters will overwrite it."""
        self._record_applied(event)
        self._apply_arrived()
        self._start_training_if_loaded()
        self._give_up_if_overdue()

    def _send_again(self) -> None:
        """Send a new agent everything that the old one may not have delivered, with the current counters.

        Contributions are not quantized a second time, because the syncer may already have their values.
        """
        counters = self.ledger.counters()
        for unsettled in self._outgoing.unsettled:
            if not self.fragments[unsettled.announce.fragment].is_capturing:
                announce = replace(unsettled.announce, counters=counters, bits=PLAIN)
                self._actions.append(SendMessage(announce))
        if self.state is not LearnerState.JOINING:
            self._report()
        if self._final_round.has_declared:
            self._actions.append(SendMessage(Declare()))

    # ------------------------------------------------------------ applying updates

    def _on_captured(self, event: Captured) -> None:
        if event.fragment in self._shutdown.captures:
            self._shutdown.on_captured(event.fragment)
        else:
            self._outgoing.on_captured(event.fragment, self._now_ns)
        self._begin_updates_early()

    def _on_update_arrived(self, event: UpdateArrived) -> None:
        self._link.down.add_rate(event.fragment, event.bytes_per_s)
        self._incoming.receive(event)
        self._begin_updates_early()

    def _begin_updates_early(self) -> None:
        """Begin the background copies of downloaded updates, without waiting for a boundary."""
        if self._incoming.begins_during_steps and self.state is LearnerState.TRAINING and not self._shutdown.has_begun:
            self._incoming.begin_updates(self._now_ns)

    def _apply_arrived(self) -> None:
        """Apply the waiting updates and outcomes, and answer the syncer's requests for anchors."""
        if self._shutdown.has_begun:
            return
        urgent = self._anchor_requests.fragments
        if self.state is not LearnerState.TRAINING:
            urgent = range(len(self.fragments))
        self._incoming.apply_outcomes()
        self._incoming.begin_updates(self._now_ns, urgent, is_joining=self.state is LearnerState.JOINING)
        self._anchor_requests.answer()

    def _is_update_overdue(self) -> bool:
        """Return whether a synchronous mode lacks the update for a contribution that is `overlap` steps old."""
        if not self._config.locked or not self._contact.connected:
            return False
        awaited = [unsettled for unsettled in self._outgoing.unsettled if not unsettled.is_passed_over]
        return any(map(self._outgoing.is_older_than_overlap, awaited))

    # ------------------------------------------------------------ waits

    def _advance_wait(self) -> None:
        """Apply what has arrived, and check whether the wait is over."""
        self._apply_arrived()
        request = self._shutdown.request
        if request is not None and not self._stays_for_final_round(request):
            self._shut_down(request)
        elif self.state is LearnerState.JOINING:
            self._start_training_if_loaded()
        elif self.state is LearnerState.FINISHING:
            self._advance_final_round()
        elif self._may_finish():
            self._enter_finish()
            self._advance_final_round()
        elif self._contact.is_pause_beginning and not self._config.locked:
            self._outgoing.capture_rest(self._forecast.closed_slot, self._estimate.slot_limit, self._now_ns)
            self._report_wait()
        elif self.waiting is WaitCause.BUDGET:
            self._report_wait()
            self._give_up_if_overdue()
        elif self._lacks_data or self._contact.is_paused:
            self._give_up_if_overdue()

    def _start_training_if_loaded(self) -> None:
        if any(fragment.anchor is None or fragment.is_copying for fragment in self.fragments):
            return
        self.state = LEARNER.move(self.state, LearnerCause.ADOPTED)
        self._forecast.start_training()
        self._report()
        if self._may_finish():
            self._enter_finish()

    # ------------------------------------------------------------ the end of the run

    def _may_finish(self) -> bool:
        """Return whether training may stop for the final round.

        The last regular slot must have closed. In the synchronous modes, the learner must also have trained `overlap`
        steps since each unsettled capture.
        """
        if self._final_round.last_slot is None:
            return False
        if not self._config.locked:
            return True
        return all(map(self._outgoing.is_older_than_overlap, self._outgoing.unsettled))

    def _enter_finish(self) -> None:
        self.state = LEARNER.move(self.state, LearnerCause.LAST_SLOT_CLOSED)

    def _advance_final_round(self) -> None:
        # A syncer that has ended its run exits, so this learner waits only as long as a restart takes.
        if self._contact.is_overdue(self._now_ns) or self._contact.has_timed_out(self._now_ns):
            reason = f"the syncer went offline, and {MAY_HAVE_FINISHED}; its last steps may not be merged"
            self._end(Ending.SYNCER_ABSENT_AT_END, reason)
            return
        has_final_model = self._final_round.advance(self._now_ns)
        if has_final_model:
            self._leave(Reason(ReasonCode.FINISHED))
            self._end(Ending.RUN_OVER, "finished", has_final_model=True)

    # ------------------------------------------------------------ the end of the process

    def _stays_for_final_round(self, request: ShutdownRequested) -> bool:
        """Return whether the learner uses the time left after SIGTERM to take part in the final round."""
        if request.yielding or self.state is LearnerState.JOINING:
            return False
        return self._can_reach_syncer_before(request.deadline_ns) and self._is_final_round_due()

    def _can_reach_syncer_before(self, deadline_ns: int) -> bool:
        return self._contact.connected and self._now_ns < deadline_ns

    def _is_final_round_due(self) -> bool:
        """Return whether the run is ending, and this learner has not begun to hand its work over instead."""
        if self._shutdown.has_begun:
            return False
        return self.state is LearnerState.FINISHING or self._may_finish()

    def _shut_down(self, request: ShutdownRequested) -> None:
        """Hand the unmerged work over to the agent, unless it cannot be merged anymore, and end."""
        if self._waits_for_agent(request):
            return
        if self._can_hand_over(request):
            is_captured = self._shutdown.advance(self._now_ns)
            if not is_captured:
                return
            self._hand_over(request)
        else:
            self._leave(request.reason)
        if request.script_reason is not None:
            self._end(Ending.PLANNED, str(request.reason))
        elif request.restart is not None:
            self._end(Ending.NEW_PLAN, request.restart.text)
        else:
            self._end(Ending.PREEMPTED, "terminated by SIGTERM")

    def _waits_for_agent(self, request: ShutdownRequested) -> bool:
        """Return whether the last work should wait for the agent that replaces a dead one."""
        if not self._contact.awaits_agent or self._contact.is_paused or self.state is LearnerState.JOINING:
            return False
        return self._now_ns < request.deadline_ns - 2 * LAST_MESSAGE_NS and not self._contact.is_overdue(self._now_ns)

    def _can_hand_over(self, request: ShutdownRequested) -> bool:
        if self.state is not LearnerState.TRAINING or self._is_final_round_due():
            return False
        # On a borrowed machine, the agent outlives its learner, and so has time to reconnect.
        return request.yielding or self._can_reach_syncer_before(request.deadline_ns)

    def _hand_over(self, request: ShutdownRequested) -> None:
        """Pass the last captures to the agent, which uploads them after the learner has ended."""
        if request.yielding:
            deadline_ns = self._now_ns + LAST_UPLOAD_NS
        else:
            deadline_ns = request.deadline_ns - LAST_MESSAGE_NS
        leave = Leave(request.reason, self.ledger.counters(), Timings(), uploading=True)
        announced = tuple(unsettled.announce for unsettled in self._outgoing.unsettled)
        self.unsent_work = None
        captures = tuple(self._shutdown.captures.values())
        self._actions.append(Handover(leave, announced, captures, self._outgoing.seq, deadline_ns))

    def _leave(self, reason: Reason) -> None:
        """Count all unmerged work as lost, and send `Leave` to the syncer."""
        self.unsent_work = replace(self.ledger, fragments=[replace(ledger) for ledger in self.ledger.fragments])
        for ledger in self.ledger.fragments:
            ledger.lose_pending()
        self.ledger.check()
        leave = Leave(reason, self.ledger.counters(), Timings())
        self._actions.append(SendMessage(leave))

    def _end(self, ending: Ending, reason: str, *, has_final_model: bool = False) -> None:
        cause = LearnerCause.FINISHED if has_final_model else LearnerCause.ENDED
        self.state = LEARNER.move(self.state, cause)
        self.ended = End(ending, reason, has_final_model)
        self._actions.append(self.ended)
