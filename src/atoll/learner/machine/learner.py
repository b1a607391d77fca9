"""The learner's state machine: decides at every step boundary.

    joining --all first parameters adopted--> training --last slot closed--> finishing --all applied--> over

Between boundaries, events only update the machine's state. It applies updates and captures fragments when the driver
sends `Stepped`, or at once while the training thread waits anyway. `waiting` names the cause of such a wait; the
driver blocks until it is None.
"""

from __future__ import annotations

from dataclasses import replace
from typing import assert_never

import numpy as np

from atoll.common.state_machine import Average, Table, Wake
from atoll.learner.machine.capture import CapturePlanner
from atoll.learner.machine.events import (
    AgentRestarted,
    Captured,
    CaptureSeed,
    CopyOut,
    DataChecked,
    End,
    EndKind,
    Interrupted,
    LearnerAction,
    LearnerEvent,
    SendMessage,
    ShutdownRequested,
    Stepped,
    UpdateApplied,
)
from atoll.learner.machine.final_round import FinalRoundState
from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.incoming import IncomingUpdates
from atoll.learner.machine.ledger import LearnerLedger
from atoll.learner.machine.link import LinkEstimate
from atoll.learner.machine.offline import MAY_HAVE_FINISHED, OfflineProgress
from atoll.learner.machine.outgoing import OutgoingContributions
from atoll.learner.machine.shutdown import Shutdown
from atoll.learner.machine.slot_forecast import Forecast
from atoll.method.weight_decay import StepDecay
from atoll.protocol.agent_messages import (
    AgentHistory,
    AnchorOffered,
    Handover,
    MessageReceived,
    StreamLost,
    UpdateArrived,
    UploadDone,
)
from atoll.protocol.config import LAST_UPLOAD_NS, SECOND_NS, SYNCER_WAIT_NS, Length, RunConfig
from atoll.protocol.file_messages import FilesGranted
from atoll.protocol.link_fit import LinkFit
from atoll.protocol.messages import (
    Admitted,
    Advice,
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
    Refuse,
    Replaced,
    Report,
    RowsGranted,
    SeedProgress,
    SeedRequest,
    ShardsAt,
    SyncerMessage,
    Timings,
    UpdateReady,
    Version,
    Welcome,
)
from atoll.protocol.problems import Problems
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.tensors.bits import BITS, PLAIN, wire_bytes
from atoll.tensors.layout import Layout

LAST_MESSAGE_NS = SECOND_NS // 2
"""Time that the agent keeps for its last message, before it is killed with its learner."""

LEARNER = Table(
    name="learner",
    initial="joining",
    final=frozenset({"over"}),
    rows={
        ("joining", "adopted"): "training",
        ("training", "last slot closed"): "finishing",
        ("finishing", "finished"): "over",
        ("joining", "ended"): "over",
        ("training", "ended"): "over",
        ("finishing", "ended"): "over",
    },
)


class LearnerMachine:
    """State machine of one session. Settings and generation come from the syncer's Welcome.

    offline_timeout_ns: how long it trains without a syncer.
    in_place: the syncer lost the previous session. Training goes on, and its steps do not count until the first
        parameters have arrived.
    async_copies: captures and updates end with an event of their own, later than the action.
    """

    def __init__(
        self,
        config: RunConfig,
        layout: Layout,
        name: str,
        generation: int,
        *,
        offline_timeout_ns: int = SYNCER_WAIT_NS,
        in_place: bool = False,
        async_copies: bool = False,
    ) -> None:
        self._config = config
        self._name = name
        self._generation = generation
        self._term = 0
        self._holder = ""
        self._actions: list[LearnerAction] = []
        self._now_ns = 0
        self.state = LEARNER.initial
        self.ledger = LearnerLedger.empty(len(layout.fragments))
        self.fragments = [
            LearnerFragment({bits: wire_bytes(fragment, config.payload, bits) for bits in BITS}, ledger)
            for fragment, ledger in zip(layout.fragments, self.ledger.fragments, strict=True)
        ]
        self._link = LinkEstimate(LinkFit.of(config, layout))
        self._out = OutgoingContributions(
            config, self.fragments, self.ledger, self._link, self._actions.append, async_copies=async_copies
        )
        self._in_place = in_place
        self._offline = OfflineProgress(config, wait_ns=offline_timeout_ns)
        self._received_at_ns = 0
        self._step_ns = Average(config.average_rate)
        self._forecast = Forecast(config, self.ledger, self._step_ns)
        self._incoming = IncomingUpdates(
            config, self.fragments, generation, self._out, self._forecast, self._actions.append,
            async_copies=async_copies,
        )  # fmt: skip
        self._joined_at = 0
        self._anchor_requests: dict[int, AnchorRequest] = {}
        """Anchors that the syncer needs, because it has lost their values."""
        self._layout = layout
        self._reported_steps = 0
        self._boundary_ns: int | None = None
        self._at_boundary = True
        """Whether the training thread is at a boundary, rather than in the middle of a step."""
        self._last = FinalRoundState(config, self.fragments, self._out, self._actions.append)
        self._shutdown = Shutdown(config, self.fragments, self._out)
        self._lacks_data = False
        self.ended: End | None = None

    # ------------------------------------------------------------ what the driver may ask

    @property
    def waiting(self) -> str | None:
        """Why training must wait now: parameters | start | lock | data | finish | shutdown. None: it may go on.

        The machine waits for nothing else, so a slow link or syncer does not stall decoupled training (R9).
        """
        if self._shutdown.request is not None and self.state in ("joining", "training"):
            return "shutdown"
        if self.state == "joining":
            return None if self._in_place else "parameters"
        if self.state == "finishing":
            return "finish"
        if self.state == "training" and not self._offline.begun:
            return "start"
        if self.state == "training" and self._lock_due():
            return "lock"
        if self.state == "training" and self._lacks_data:
            return "data"
        return None

    @property
    def loaded(self) -> int:
        """Number of fragments that have their first parameters or, in the finish, their final ones."""
        last = self._last_regular_slot if self.state == "finishing" else -1
        return sum(own.anchor is not None and own.passed > last for own in self.fragments)

    @property
    def counts(self) -> bool:
        """Whether the next step counts. A replacement session ignores steps until it has its first parameters."""
        return self.state != "joining"

    @property
    def over(self) -> bool:
        """Whether the learner has ended."""
        return self.state == "over"

    @property
    def progress(self) -> float:
        """Progress of the run, 0 to 1, for schedules."""
        return self._offline.progress

    @property
    def epochs(self) -> float:
        """Passes of the whole fleet over the data."""
        return self._offline.epochs

    @property
    def length(self) -> Length:
        """The length of the run."""
        return self._offline.length

    @property
    def run_progress(self) -> Progress:
        """The syncer's newest progress, which also has the run's changes to the hyperparameters."""
        return self._offline.received

    def must_save(self, now_ns: int, *, script_ended: bool = False) -> bool:
        """Return whether it must save the model if it ends now, because the run may be lost (R28)."""
        if self._offline.connected or not self.trained:
            return False
        gave_up = self.ended is not None and self.ended.kind is EndKind.SYNCER_LOST
        return gave_up or script_ended or self._offline.is_overdue(now_ns)

    @property
    def trained(self) -> bool:
        """Whether the model holds values of the run, from this session or an earlier one."""
        return self._in_place or all(own.anchor is not None for own in self.fragments)

    def past(self) -> AgentHistory:
        """Return the state that a new agent of this session needs. `AgentRestarted` sends it the rest."""
        held = tuple((fragment, own.held) for fragment, own in enumerate(self.fragments) if own.held is not None)
        full = self.full_inboxes()
        free = tuple(inbox for inbox in range(self._config.inboxes) if inbox not in full)
        return AgentHistory(self._generation, held, free, self._term, self._holder)

    def full_inboxes(self) -> list[int]:
        """Return the inboxes that hold updates which are not applied yet."""
        arrived = [own.arrived.inbox for own in self.fragments if own.arrived is not None]
        return arrived + [own.applying.update.inbox for own in self.fragments if own.applying is not None]

    @property
    def anchors(self) -> list[Version | None]:
        """Version of every fragment's anchor."""
        return [own.anchor for own in self.fragments]

    @property
    def _last_regular_slot(self) -> int:
        """Highest slot that may be named before the final round."""
        return self._offline.slot_limit if self._last.last_slot is None else self._last.last_slot

    @property
    def _own_steps(self) -> int:
        """Steps since the newest closed slot."""
        return self.ledger.steps - self._forecast.own_steps_at_closed

    def handle(self, event: LearnerEvent, *, now_ns: int) -> list[LearnerAction]:
        """Handle one event at monotonic time `now_ns`. Returns the actions to carry out, in order."""
        assert now_ns >= self._now_ns, "the driver's clock is monotonic"
        self._now_ns = now_ns
        if self.state != "over":
            self._dispatch(event)
            if isinstance(event, Stepped | DataChecked):
                self._at_boundary = True
            self._offline.look(self.ledger.steps, now_ns)
            if self.state != "over" and self._at_boundary and self.waiting is not None:
                self._while_waiting()
            if self._at_boundary:  # a wait is no part of the next step
                self._boundary_ns = now_ns
            self._at_boundary = self._at_boundary and self.waiting is not None
        actions = self._actions.copy()
        self._actions.clear()
        return actions

    def _dispatch(self, event: LearnerEvent) -> None:
        match event:  # the most frequent cases come first
            case Stepped():
                self._on_stepped(event)
            case MessageReceived():
                self._received_at_ns = event.at_ns
                self._on_message(event.message)
            case Wake():
                pass
            case UploadDone():
                self._out.uploaded(event)
            case UpdateArrived():
                self._link.down.add(event.fragment, event.bytes_per_s)
                self._incoming.receive(event)
            case UpdateApplied():
                self._on_update_applied(event)
            case Captured():
                self._on_captured(event)
            case StreamLost():
                self._on_stream_lost(event)
            case AgentRestarted():
                self._send_again()
            case Interrupted():
                self._on_interrupted(event)
            case DataChecked():
                self._lacks_data = event.must_wait
            case ShutdownRequested():
                self._shutdown.request = event
                self._at_boundary = self._at_boundary or event.is_planned
            case _:
                assert_never(event)

    # ------------------------------------------------------------ messages of the syncer

    def _on_message(self, message: SyncerMessage) -> None:
        match message:
            case Pace():
                self._on_pace(message)
            case UpdateReady():
                self._on_update_ready(message)
            case Outcome():
                self._incoming.receive_outcome(message)
            case Welcome():
                self._on_welcome(message)
            case Refuse():
                self._on_refuse(message)
            case Replaced():
                self._end(False, message.reason, EndKind.EVICTED)
            case SeedRequest():
                if self.state == "joining":
                    self._actions.append(CaptureSeed())
            case AnchorRequest():
                self._anchor_requests[message.fragment] = message
            case Finishing() | FinalRound() | Finished():
                self._last.receive(message)
            case Advice() | Problems() | SeedProgress():
                pass  # The driver logs these.
            case ShardsAt() | AnchorQuery() | Admitted() | RowsGranted() | FilesGranted():
                pass  # the agent, the log and the sampler handle these
            case _:
                assert_never(message)

    def _on_welcome(self, message: Welcome) -> None:
        assert message.generation == self._generation
        self._term = message.term
        self._holder = message.holder
        self._offline.back()
        self._offline.receive(message.progress, message.slot, self.ledger.steps)
        if self.state == "joining":
            self._joined_at = message.slot
        self._forecast.receive_slot(message.slot, message.slot_interval_ns, self._received_at_ns)

    def _on_pace(self, message: Pace) -> None:
        self._forecast.receive_slot(message.slot, message.slot_interval_ns, self._received_at_ns)
        self._offline.receive(message.progress, message.slot, self.ledger.steps)
        self._forecast.receive_pace(message, self._received_at_ns)

    def _on_update_ready(self, message: UpdateReady) -> None:
        self._anchor_requests.pop(message.fragment, None)
        own = self.fragments[message.fragment]
        own.receive(message)
        if message.coded_bytes and message.bits in own.wire_bytes:
            self._link.down.coded(message.fragment, message.coded_bytes / own.wire_bytes[message.bits])

    def _on_stream_lost(self, event: StreamLost) -> None:
        self._anchor_requests.clear()
        self._offline.lost(self._now_ns)

    def _on_refuse(self, message: Refuse) -> None:
        """End the session. The agent forwards only refusals that end it."""
        if message.kind == "finished":
            self._end(True, message.message, EndKind.RUN_OVER)
        elif message.kind == "data":
            self._end(False, message.message, EndKind.REFUSED)
        elif message.kind == "ticket":
            self._end(False, message.message, EndKind.LOCKED_OUT)
        else:
            self._end(False, message.message, EndKind.EVICTED)

    def _on_interrupted(self, event: Interrupted) -> None:
        self._leave(event.reason)
        self._end(True, str(event.reason), EndKind.LEFT)

    # ------------------------------------------------------------ the boundary

    def _on_stepped(self, event: Stepped) -> None:
        if self.state == "joining" and self._in_place:
            self._step_uncounted()
            return
        assert self.state == "training", "step() comes after the first parameters and before the end"
        self.ledger.step(event.tokens, event.loss)
        if event.decay:
            self._count_decay(event.decay)
        self._offline.passes += event.passes
        self._offline.private = event.private
        if self._boundary_ns is not None:
            self._step_ns.add(self._now_ns - self._boundary_ns)
        self._link.choose_bits(self._forecast.round_ns)
        self._apply_arrived()
        if self._may_finish():
            self._enter_finish()
            return
        if self._config.locked:
            self._out.capture_in_turn(self._forecast.closed, self._last_regular_slot, self._now_ns)
        elif self._offline.connected:
            self._out.capture_planned(self._planner(), self._now_ns)
        self._report_if_due(surplus=event.surplus)
        self._check_offline()

    def _count_decay(self, decay: StepDecay) -> None:
        for fragment, ledger in zip(self._layout.fragments, self.ledger.fragments, strict=True):
            ledger.local_decay += np.array([decay.get(tensor.name, 0.0) for tensor in fragment.parameters.tensors])

    def _report_if_due(self, *, surplus: bool) -> None:
        self._offline.look(self.ledger.steps, self._now_ns)
        all_epochs_read = self.length.epochs and (self.progress >= 1 or surplus) and self._offline.connected
        if all_epochs_read or self.ledger.steps - self._reported_steps >= self._config.slot_steps:
            self._report()

    def _report(self) -> None:
        self._reported_steps = self.ledger.steps
        link = self._link.speed(self._forecast.round_trip_ns)
        self._actions.append(SendMessage(Report(self.ledger.counters(), link=link, passes=self._offline.passes)))

    def _check_offline(self) -> None:
        """Give up when the syncer has been away too long."""
        self._offline.look(self.ledger.steps, self._now_ns)
        reason = self._offline.gave_up(self._now_ns)
        if reason:
            unmerged = f"{self._own_steps} steps that this learner trained meanwhile are not merged"
            self._end(False, f"{reason}; {unmerged}", EndKind.SYNCER_LOST, is_at_end=self.progress == 1)

    def _step_uncounted(self) -> None:
        """Handle a step made while rejoining. It does not count, because the run's parameters will overwrite it."""
        self._apply_arrived()
        self._adopt()
        self._check_offline()

    def _send_again(self) -> None:
        """Send a new agent everything that the old one may not have delivered, with the current counters.

        Contributions are not quantized a second time, because the syncer may already have their values.
        """
        counters = self.ledger.counters()
        for unsettled in self._out.unsettled:
            if self.fragments[unsettled.announce.fragment].capturing_since_ns is None:
                self._actions.append(SendMessage(replace(unsettled.announce, counters=counters, bits=PLAIN)))
        if self.state != "joining":
            self._report()
        if self._last.declared:
            self._actions.append(SendMessage(Declare()))

    # ------------------------------------------------------------ applying updates

    def _on_captured(self, event: Captured) -> None:
        if event.fragment in self._shutdown.captures:
            self._shutdown.captured(event.fragment)
        else:
            self._out.captured(event.fragment, self._now_ns)
        self._apply_arrived()  # updates that waited for the copy belong to the same boundary

    def _on_update_applied(self, event: UpdateApplied) -> None:
        self._incoming.applied(event.fragment)
        self._apply_arrived()  # updates that waited for the copy belong to the same boundary

    def _apply_arrived(self) -> None:
        if not self._shutdown.begun:
            self._incoming.apply(self.state, self._now_ns, self._anchor_requests)
            self._offer_anchors()

    def _offer_anchors(self) -> None:
        """Copy the anchors that the syncer has asked for. Contributions in the upload buffers stay as they are."""
        for fragment, request in list(self._anchor_requests.items()):
            own = self.fragments[fragment]
            payload = "fp32" if request.exact else self._config.payload
            if own.anchor == request.version and not own.copying:
                del self._anchor_requests[fragment]
                self._actions.append(CopyOut(fragment, payload, anchor=True))
                self._actions.append(AnchorOffered(request, self._layout.fragments[fragment].payload_bytes(payload)))

    def _planner(self) -> CapturePlanner:
        horizon = self._forecast.horizon(
            now_ns=self._now_ns,
            last=self._offline.slot_limit,
            joined_at=self._joined_at,
            copy_ns=self._out.copy_ns.get(),
            probe=not self._out.unsettled
            and self._forecast.closed >= self._incoming.idle_since + self._config.fragments,
        )
        views = [own.view(self._out.expected_bytes(index, self._link.bits)) for index, own in enumerate(self.fragments)]
        return CapturePlanner(self._config, horizon, views)

    def _lock_due(self) -> bool:
        """Whether a contribution is `overlap` steps old and its update has not been applied."""
        if not self._config.locked or not self._offline.connected:
            return False
        return any(not u.passed and self._out.older_than_overlap(u) for u in self._out.unsettled)

    # ------------------------------------------------------------ waits

    def _while_waiting(self) -> None:
        """Apply what has arrived, and check whether the wait is over."""
        self._apply_arrived()
        request = self._shutdown.request
        if request is not None and not self._stays_for_the_run(request):
            self._shut_down(request)
        elif self.state == "joining":
            self._adopt()
        elif self.state == "finishing":
            self._finish()
        elif self._may_finish():
            self._enter_finish()
            self._finish()
        elif self._lacks_data:
            self._check_offline()

    def _stays_for_the_run(self, request: ShutdownRequested) -> bool:
        """Whether the learner uses the time left after SIGTERM to take part in the final round."""
        has_time = not request.yielding and self._offline.connected and self._now_ns < request.deadline_ns
        return has_time and self.state != "joining" and self._is_needed() and not self._shutdown.begun

    def _is_needed(self) -> bool:
        return self.state == "finishing" or self._may_finish()

    def _shut_down(self, request: ShutdownRequested) -> None:
        """Hand the unmerged work over to the agent, unless it cannot be merged anymore, and end."""
        reason = Reason(ReasonCode.YIELDED if request.yielding else ReasonCode.INTERRUPTED)
        if request.is_planned:
            reason = Reason(ReasonCode.JOB_ENDED)
        can_upload = request.yielding or (self._offline.connected and self._now_ns < request.deadline_ns)
        if self.state != "training" or not can_upload or (self._is_needed() and not self._shutdown.begun):
            self._leave(reason)
        elif self._shutdown.advance(self._now_ns):
            leave = Leave(reason, self.ledger.counters(), Timings(), uploading=True)
            unsettled = tuple(each.announce for each in self._out.unsettled)
            deadline_ns = self._now_ns + LAST_UPLOAD_NS if request.yielding else request.deadline_ns - LAST_MESSAGE_NS
            captures = tuple(self._shutdown.captures.values())
            self._actions.append(Handover(leave, unsettled, captures, self._out.seq, deadline_ns))
        else:
            return
        if request.is_planned:
            self._end(True, str(reason), EndKind.LEFT)
        else:
            self._end(True, "terminated by SIGTERM", EndKind.TERMINATED)

    def _may_finish(self) -> bool:
        """Whether the last slot has closed and, in the synchronous modes, every capture is `overlap` steps old."""
        if self._last.last_slot is None:
            return False
        return not self._config.locked or all(map(self._out.older_than_overlap, self._out.unsettled))

    def _enter_finish(self) -> None:
        self.state = LEARNER.move(self.state, "last slot closed")

    def _adopt(self) -> None:
        if any(own.anchor is None or own.copying for own in self.fragments):
            return
        self.state = LEARNER.move(self.state, "adopted")
        self._joined_at = self._incoming.idle_since = self._forecast.closed
        self._forecast.own_steps_at_closed = self.ledger.steps
        self._report()
        if self._may_finish():
            self._enter_finish()

    def _finish(self) -> None:
        if self._offline.gave_up(self._now_ns):
            reason = f"the syncer went offline, and {MAY_HAVE_FINISHED}; its last steps may not be merged"
            self._end(False, reason, EndKind.SYNCER_LOST, is_at_end=True)
            return
        if self._last.advance(self._now_ns):
            self._leave(Reason(ReasonCode.FINISHED))
            self._end(True, "finished", EndKind.FINISHED)

    def _leave(self, reason: Reason) -> None:
        for ledger in self.ledger.fragments:
            ledger.end()
        self.ledger.check()
        self._actions.append(SendMessage(Leave(reason, self.ledger.counters(), Timings())))

    def _end(self, ok: bool, reason: str, kind: EndKind, *, is_at_end: bool = False) -> None:
        self.state = LEARNER.move(self.state, "finished" if kind is EndKind.FINISHED else "ended")
        self.ended = End(ok, reason, kind, is_at_end)
        self._actions.append(self.ended)
