"""The part of a learner that never blocks: it feeds the state machine, carries out its actions, and replaces sessions.

`driver.py` runs it in a training process, and the simulator runs it in virtual time.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, Protocol, assert_never, cast

from atoll.learner.data.rank_data import RankData
from atoll.learner.exchange.action_executor import CONSTANTS_FRAGMENT, ActionExecutor
from atoll.learner.machine.events import (
    ApplyUpdate,
    Capture,
    Captured,
    CaptureSeed,
    CopyOut,
    Divert,
    End,
    Free,
    LearnerAction,
    LearnerEvent,
    Revert,
    SendMessage,
    Stepped,
    UpdateApplied,
)
from atoll.learner.machine.learner import LearnerMachine
from atoll.method.weight_decay import StepDecay
from atoll.protocol.config import SYNCER_WAIT_NS, RunConfig
from atoll.protocol.data_messages import DataGranted
from atoll.protocol.messages import Announce, LearnerMessage, Leave, Report, SessionId, Timings, Welcome
from atoll.protocol.site_link.agent_messages import (
    AnchorOffered,
    FromLearner,
    Handover,
    InboxFreed,
    MessageReceived,
    SeedOffered,
    SessionBegun,
    UpdateArrived,
)
from atoll.tensors.layout import Layout

ToAgent = FromLearner | Handover | SeedOffered | AnchorOffered | SessionBegun | InboxFreed


class Host(Protocol):
    """The real or simulated process around a core."""

    def now_ns(self) -> int:
        """Return the monotonic time."""

    def send(self, item: ToAgent) -> None:
        """Send an item to the agent."""

    def divert(self, fragment: int) -> None:
        """Let the next capture of a fragment go to its spare buffer."""

    def timings(self) -> Timings:
        """Return how long this session has waited and copied."""

    def on_session_replaced(self, old: LearnerMachine) -> None:
        """React to a new session, before the core handles its first event."""


def split_off_updates(events: Iterable[Any]) -> tuple[list[UpdateArrived], list[Any]]:
    """Return the updates that may begin in the middle of a step, and the agent's events that wait for its end.

    An update may overtake any event but a Welcome, which may begin another session.
    """
    updates = []
    deferred = []
    is_behind_welcome = False
    for event in events:
        if isinstance(event, MessageReceived) and isinstance(event.message, Welcome):
            is_behind_welcome = True
        if isinstance(event, UpdateArrived) and not is_behind_welcome:
            updates.append(event)
        else:
            deferred.append(event)
    return updates, deferred


class LearnerCore:
    """One learner, through all its sessions."""

    def __init__(
        self,
        host: Host,
        settings: RunConfig,
        layout: Layout,
        session: SessionId,
        executor: ActionExecutor,
        data: RankData,
        offline_timeout_ns: int = SYNCER_WAIT_NS,
        *,
        is_local: bool = False,
    ) -> None:
        self.host = host
        self.session = session
        self.executor = executor
        self.report_hooks: list[Callable[[Report], Report]] = []
        """Functions that add the script's metrics and checksums to each report."""
        self._settings = settings
        self._layout = layout
        self._data = data
        self._offline_timeout_ns = offline_timeout_ns
        self._is_local = is_local
        """Whether the syncer runs on this machine."""
        self._earlier_steps = 0
        self.machine = self._new_machine(is_rejoining=False)

    @property
    def steps(self) -> int:
        """Counted steps of all sessions."""
        return self._earlier_steps + self.machine.ledger.steps

    def handle(self, event: LearnerEvent) -> None:
        """Handle one event, and carry out the actions that follow from it."""
        message = event.message if isinstance(event, MessageReceived) else None
        if isinstance(message, Welcome) and message.generation != self.session.generation and not self.machine.over:
            self._replace_session(message.generation)
        elif isinstance(message, Welcome) and self._data.requests is not None:
            self._data.requests.repeat_at_once()
        elif isinstance(message, DataGranted):
            self._data.receive(message)
        for action in self.machine.handle(event, now_ns=self.host.now_ns()):
            self._carry_out(action)

    def _carry_out(self, action: LearnerAction) -> None:
        match action:
            case Capture() | ApplyUpdate() | Revert() | CopyOut():
                self.executor.start(action)
            case SendMessage():
                self._send_to_syncer(action.message)
            case Divert():
                self.host.divert(action.fragment)
            case Handover():
                leave = cast(Leave, self._fill_in_fields(action.leave))
                self.host.send(replace(action, leave=leave))
            case AnchorOffered():
                self.host.send(action)
            case Free():
                self.host.send(InboxFreed(action.inbox))
            case CaptureSeed():
                self.executor.start(action)
                self.host.send(SeedOffered(self._layout.payload_sizes(self._settings.payload)))
            case End():
                pass  # The host reads `machine.ended`.
            case _:
                assert_never(action)

    def step(self, tokens: int, loss: float, decay: StepDecay) -> None:
        """Handle a step boundary."""
        passes = self._data.take_passes()
        applied = tuple(self.executor.end_updates(self.executor.ready_updates))
        self.handle(Stepped(tokens, loss, passes, self._data.usage.is_private, self._data.surplus, decay, applied))
        self.announce_captures()

    def announce_captures(self) -> None:
        """End the captures that are complete. This needs no step boundary."""
        for fragment in self.executor.end_captures(self.executor.captures.ready):
            self.handle(Captured(fragment))

    def end_copies(self, captures: int, updates: int) -> None:
        """End this many of the oldest copies while training waits. The machine may then begin new ones."""
        events: list[LearnerEvent] = [
            *map(Captured, self.executor.end_captures(captures)),
            *map(UpdateApplied, self.executor.end_updates(updates)),
        ]
        for event in events:
            self.handle(event)

    def report_skipped(self, steps: int) -> None:
        """Report this many skipped steps in a row. The machine itself reports only after steps that count."""
        self._send_to_syncer(Report(self.machine.ledger.counters(), skipped_steps=steps))

    def _new_machine(self, *, is_rejoining: bool) -> LearnerMachine:
        return LearnerMachine(
            self._settings,
            self._layout,
            self.session.generation,
            offline_timeout_ns=self._offline_timeout_ns,
            is_rejoining=is_rejoining,
            async_copies=self.executor.async_copies,
            is_local=self._is_local,
        )

    def _replace_session(self, generation: int) -> None:
        """Continue in a new session, because the syncer no longer has the old one (R28)."""
        old = self.machine
        # The running copies must end, or the model would be half written. Their events concern only the old session.
        self.executor.end_captures(len(self.executor.captures))
        self.executor.end_updates(len(self.executor.updates))
        self._earlier_steps += old.ledger.steps
        self._data.begin_session()
        self.session = SessionId(self.session.name, generation)
        self.machine = self._new_machine(is_rejoining=old.holds_run_model)
        self.host.on_session_replaced(old)
        self.host.send(SessionBegun(generation))
        for inbox in old.full_inboxes():
            self.host.send(InboxFreed(inbox))

    def _send_to_syncer(self, message: LearnerMessage) -> None:
        if isinstance(message, Report):
            self._send_offsets()
        self.host.send(FromLearner(self._fill_in_fields(message)))

    def _send_offsets(self) -> None:
        """Send the position in the data before a report, so that a checkpoint with these steps also has their data."""
        if self._data.files is None:
            return
        self._data.files.send_offsets()
        request = self._data.next_request(self.host.now_ns())
        if request is not None:
            self.host.send(FromLearner(request))

    def _fill_in_fields(self, message: LearnerMessage) -> LearnerMessage:
        """Return the message with the fields that the machine does not track."""
        usage = self._data.usage
        if isinstance(message, Report | Announce | Leave):
            counters = replace(message.counters, private=usage.is_private, data_weight=usage.weight)
            message = replace(message, counters=counters)
        if isinstance(message, Announce) and message.fragment == CONSTANTS_FRAGMENT:
            message = replace(message, constants=self.executor.changed_constants())
        if isinstance(message, Report | Leave):
            message = replace(message, timings=self.host.timings())
        if isinstance(message, Leave) and self._data.files is not None:
            message = replace(message, read=self._data.files.unconfirmed_offsets())
        if isinstance(message, Report):
            message = replace(message, uneven=usage.is_uneven, draw=usage.draw)
            for hook in self.report_hooks:
                message = hook(message)
        return message
