"""The agent's state machine: connection, heartbeats, and which bytes move next.

Uploads go in the order of capture (agent.machine.upload_queues). Downloads go one after the other, and the next one is
requested while the last pieces are still on their way. A newer version of a queued fragment replaces the older one, and
keeps its place in the queue. After a reconnect, every contribution without an outcome is announced again, so that no
lost message blocks the learner.

Training must survive the syncer's failures. So once the agent has had a session, it retries after every refusal except
those in FINAL_REFUSALS (R28). If the syncer no longer has the session, the learner continues in a new one.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import assert_never

from atoll.agent.machine.events import (
    AgentAction,
    AgentDone,
    AgentEvent,
    Connect,
    Connected,
    ConnectionLost,
    DownloadEnded,
    DownloadRequested,
    FromSyncer,
    HeartbeatDue,
    Refilled,
    StartDownload,
    ToLearner,
    ToSyncer,
    UploadEnded,
    UploadSent,
)
from atoll.agent.machine.last_upload import LastUpload
from atoll.agent.machine.upload_queues import UploadQueues
from atoll.common.state_machine import SetTimer, Wake
from atoll.protocol.agent_messages import (
    AgentHistory,
    AnchorOffered,
    FromLearner,
    Handover,
    InboxFreed,
    MessageReceived,
    SeedOffered,
    SessionBegun,
    StreamLost,
    UpdateArrived,
)
from atoll.protocol.messages import (
    Admitted,
    AnchorQuery,
    AnchorRequest,
    Anchors,
    Announce,
    Counters,
    Declare,
    Heartbeat,
    Leave,
    Merged,
    Outcome,
    Refuse,
    Replaced,
    Report,
    SeedRequest,
    Setting,
    UpdateReady,
    Version,
    Welcome,
)

BACKOFF_FIRST_NS = 100_000_000
BACKOFF_LAST_NS = 2_000_000_000
REFUSED_FIRST_NS = 1_000_000_000
REFUSED_LAST_NS = 30_000_000_000
"""Longest delay between two attempts after a refusal."""
NAME_RETRY_NS = 500_000_000
HOLDER_WAIT_NS = 10_000_000_000
"""Wait before following another syncer with the same term: the run may have been restarted after a lost disk."""
FAREWELL_NS = 2_000_000_000
FINAL_REFUSALS = ("finished", "replaced", "data", "ticket")
"""Refusals that end a granted session: its run is over, its name has a newer session, its data does not fit, or its
site is locked out."""


@dataclass(slots=True)
class _Download:
    """A download in progress."""

    requested: bool = False
    """All its pieces are requested."""
    void: bool = False
    """Requested by the previous session, or before the syncer lost the fragment."""
    exact: bool = False


def _contains(welcome: Welcome, announce: Announce) -> bool:
    """Whether the contribution is already committed."""
    merged = welcome.merged[announce.fragment] if welcome.merged else Merged()
    return merged.generation == welcome.generation and merged.seq >= announce.seq


class Agent:
    """State machine of the agent.

    name_wait_ns: how long to wait for a name that is in use. past: state of the session, if this agent replaces another
    one.
    """

    def __init__(self, *, name_wait_ns: int = 0, past: AgentHistory | None = None) -> None:
        self._name_wait_ns = name_wait_ns
        self._started_ns: int | None = None
        self._actions: list[AgentAction] = []
        self._now_ns = 0
        self._generation = 0
        self._term = 0
        """Highest term that this agent has followed."""
        self._holder = ""
        """Holder of that term."""
        self._lost_ns = 0
        """Time at which the stream ended."""
        self._settings: tuple[Setting, ...] | None = None
        """Settings of the run that it joined."""
        self._connected = False
        self._was_connected = False
        self._backoff_ns = BACKOFF_FIRST_NS
        self._refused_ns = REFUSED_FIRST_NS
        self._refusal: Refuse | None = None
        """Refusal that the syncer sent before it closed the newest stream."""
        self._between_sessions = False
        """A new session was granted, and the training thread has not begun it yet."""
        self._announced: dict[int, Announce] = {}
        """Newest announcement per fragment without an outcome. A merged one remains until the next capture."""
        self._report: Report | None = None
        self._newest: Counters | None = None
        """Newest counters of all messages. A repeated report uses them, because older ones would seem to run
        backwards."""
        self._declare: Declare | None = None
        self._leave: Leave | None = None
        self._leave_by_ns = 0
        self.uploads = UploadQueues(self._actions.append)
        self._last_upload = LastUpload(self.uploads, self._actions.append)
        self._seed_turn: int | None = None
        self._anchor_requests: dict[int, AnchorRequest] = {}
        """The syncer's open requests for anchors, from which it restores lost fragments."""
        self._downloads: dict[int, UpdateReady] = {}
        self._asked: dict[int, _Download] = {}
        """Downloads in progress, by fragment."""
        self._download_after_ns = 0
        self._delivered: dict[int, Version] = {}
        self._inboxes: list[int] = []
        if past is not None:
            self._generation = past.generation
            self._term = past.term
            self._holder = past.holder
            self._delivered = dict(past.held)
            self._inboxes = list(past.inboxes)
        self._spoken = False
        self._done = False

    @property
    def leaving(self) -> bool:
        """Whether the learner has ended its session."""
        return self._leave is not None

    def start(self, *, now_ns: int) -> list[AgentAction]:
        """Return the first actions: connect."""
        self._started_ns = now_ns
        return [Connect(self._generation, 0)]

    def handle(self, event: AgentEvent, *, now_ns: int) -> list[AgentAction]:
        """Handle one event. Returns the actions to carry out, in order."""
        assert self._started_ns is not None, "start() comes first"
        if self._done:
            return []
        self._now_ns = now_ns
        self._dispatch(event)
        self._pump()
        actions = self._actions.copy()
        self._actions.clear()
        return actions

    def _dispatch(self, event: AgentEvent) -> None:
        match event:
            case Wake():
                pass
            case FromLearner():
                self._on_from_learner(event)
            case FromSyncer():
                self._on_from_syncer(event)
            case UploadSent():
                self.uploads.sent(event, self._now_ns)
            case UploadEnded():
                self.uploads.ended(event, self._now_ns)
            case DownloadRequested():
                self._asked[event.fragment].requested = True
            case DownloadEnded():
                self._on_download_ended(event)
            case InboxFreed():
                self._inboxes.append(event.inbox)
            case HeartbeatDue():
                self._on_beat(event)
            case Connected():
                self._on_connected(event)
            case ConnectionLost():
                self._on_connection_lost(event)
            case SessionBegun():
                self._on_session_begun(event)
            case Handover():
                self._on_handover(event)
            case Refilled():
                self._last_upload.refilled(event.fragment)
            case SeedOffered():
                self._on_seed_offered(event)
            case AnchorOffered():
                self._on_anchor_offered(event)
            case _:
                assert_never(event)

    # ------------------------------------------------------------ control

    def refusal_of(self, welcome: Welcome) -> Refuse | None:
        """Return a refusal if the agent must not follow this syncer, or None to accept it.

        A syncer with a lower term has been replaced, and can no longer commit merges (R13). One with other settings
        belongs to another run. The driver handles the refusal as if the syncer had sent it, and the agent retries.
        """
        if welcome.term < self._term:
            text = f"an older syncer of the run answers there: its term is {welcome.term}, the newest {self._term}"
            return Refuse("term", text)
        other = "" not in (welcome.holder, self._holder) and welcome.holder != self._holder
        if welcome.term == self._term and other and self._now_ns - self._lost_ns < HOLDER_WAIT_NS:
            text = (
                f"two syncers of the run have term {self._term}: this learner obeys the one held by {self._holder}, "
                f"and there answers the one held by {welcome.holder}; one has a copy of the run's directory: end it, "
                "or resume the run once more"
            )
            return Refuse("term", text)
        if self._settings not in (None, welcome.settings):
            text = "the syncer there is of another run: its settings are not those that this learner joined by"
            return Refuse("run", text)
        return None

    def _on_connected(self, event: Connected) -> None:
        assert isinstance(event.welcome, Welcome)
        assert self.refusal_of(event.welcome) is None, "the driver asks first"
        restarted = 0 < self._term < event.welcome.term
        self._term = event.welcome.term
        self._settings = event.welcome.settings
        self._holder = event.welcome.holder
        if self._generation not in (0, event.welcome.generation):
            if self._leave is not None:
                self._finish()
                return
            self._forget_session()
        self.uploads.spread(event.welcome.shards)
        self._drop_values()  # the syncer repeats its requests, and announces what it still serves
        self._downloads.clear()
        self._generation = event.welcome.generation
        self._connected = self._was_connected = True
        self._refusal = None
        self._backoff_ns = BACKOFF_FIRST_NS
        self._actions.append(ToLearner(MessageReceived(event.welcome, self._now_ns)))
        self._last_upload.receive(event.welcome)
        if self._leave is not None and self._leave.uploading:
            # Leave goes first, or the syncer would reject the announcements because their learner is not ready.
            self._actions.append(ToSyncer(self._leave))
        report = self._report
        newest = self._newest
        for announce in sorted(self._announced.values(), key=lambda a: a.seq):
            assert newest is not None
            self._actions.append(ToSyncer(replace(announce, counters=newest)))
            if restarted and not _contains(event.welcome, announce):
                self.uploads.renew(announce)
        if report is not None and newest is not None:
            report = replace(report, counters=newest, sent_ns=self._now_ns)
        for message in (report, self._declare):
            if message is not None:
                self._actions.append(ToSyncer(message))

    def _forget_session(self) -> None:
        """Drop everything of a session that the syncer no longer has."""
        self._between_sessions = True
        self._announced.clear()
        self._report = self._newest = self._declare = None
        self._delivered.clear()
        for download in self._asked.values():
            download.void = True
        self.uploads.forget()

    def _on_session_begun(self, event: SessionBegun) -> None:
        if event.generation == self._generation:
            self._between_sessions = False

    def _on_connection_lost(self, event: ConnectionLost) -> None:
        if self._connected:
            self._lost_ns = self._now_ns
        self._connected = False
        refusal = self._refusal
        self._refusal = None
        delay_ns = self._backoff_ns
        if refusal is None:
            self._refused_ns = REFUSED_FIRST_NS
            self._backoff_ns = min(2 * self._backoff_ns, BACKOFF_LAST_NS)
            self._actions.append(ToLearner(StreamLost(event.reason)))
        elif self._generation:
            delay_ns = self._refused_ns
            self._refused_ns = min(2 * self._refused_ns, REFUSED_LAST_NS)
            self._actions.append(ToLearner(StreamLost(refusal.message, refusal.kind)))
        else:
            delay_ns = NAME_RETRY_NS
            self._actions.append(ToLearner(StreamLost(refusal.message, refusal.kind)))
        self._actions.append(Connect(self._generation, delay_ns))

    def _on_from_learner(self, event: FromLearner) -> None:
        message = event.message
        if self._between_sessions:
            # The message belongs to the previous session, whose counters and names are invalid in this one.
            if isinstance(message, Leave):
                self._finish()
            return
        if isinstance(message, Announce | Report):
            self._newest = message.counters
        if isinstance(message, Announce):
            self._announced[message.fragment] = message
            self.uploads.add(
                message.fragment, message.seq, message.size_bytes, message.bits, again=not self._was_connected
            )
        elif isinstance(message, Report):
            self._report = message
        elif isinstance(message, Declare):
            self._declare = message
        elif isinstance(message, Leave):
            self._leave = message
            self._leave_by_ns = self._now_ns + FAREWELL_NS
            return
        if self._connected:
            self._spoken = True
            if isinstance(message, Report):
                message = replace(message, sent_ns=self._now_ns)
            self._actions.append(ToSyncer(message))

    def _on_handover(self, handover: Handover) -> None:
        """End the session for the syncer, and go on to upload its work."""
        if self._between_sessions:
            self._finish()
            return
        self._leave = handover.leave
        self._leave_by_ns = handover.deadline_ns
        self._newest = handover.leave.counters
        self._report = None
        self._last_upload.begin(handover)
        if self._connected:
            self._actions.append(ToSyncer(handover.leave))

    def _finish(self) -> None:
        self._actions.append(AgentDone())
        self._done = True

    def _on_beat(self, event: HeartbeatDue) -> None:
        """Send a heartbeat, unless another message since the last one served the same purpose."""
        quiet = not self._spoken
        self._spoken = False
        if self._connected and (quiet or event.waiting):
            steps = 0 if self._between_sessions else event.steps
            self._actions.append(ToSyncer(Heartbeat(steps, event.waiting, event.progress_bytes, event.awaited_rank)))

    def _on_from_syncer(self, event: FromSyncer) -> None:
        message = event.message
        if isinstance(message, Refuse):
            self._refused(message)
            return
        self._last_upload.receive(message)
        if isinstance(message, UpdateReady):
            self._update_ready(message)
        elif isinstance(message, Outcome):
            self._settled(message.fragment, message.seq)
        elif isinstance(message, SeedRequest):
            self._seed_turn = message.turn
        elif isinstance(message, AnchorRequest):
            self.uploads.drop_values(message.fragment)
            self._anchor_requests[message.fragment] = message
        elif isinstance(message, AnchorQuery):
            self._answer(message)
            return
        elif isinstance(message, Admitted):
            announce = self._announced.get(message.fragment)
            self.uploads.admitted(message, announce if announce and announce.seq == message.seq else None)
            return
        self._actions.append(ToLearner(MessageReceived(message, self._now_ns)))
        if isinstance(message, Replaced):
            self._finish()

    def _refused(self, refusal: Refuse) -> None:
        """Handle a refusal. Before the first session it is final; afterwards only some kinds are."""
        assert self._started_ns is not None
        self._connected = False
        waits_for_name = refusal.kind == "name" and self._now_ns < self._started_ns + self._name_wait_ns
        final = refusal.kind in FINAL_REFUSALS if self._generation else not waits_for_name
        if final:
            self._actions.append(ToLearner(MessageReceived(refusal, self._now_ns)))
            self._finish()
        else:
            self._refusal = refusal

    # ------------------------------------------------------------ uploads

    def _on_seed_offered(self, event: SeedOffered) -> None:
        if self._seed_turn is not None:
            self.uploads.drop_values()
            for fragment, size_bytes in enumerate(event.sizes_bytes):
                self.uploads.add(fragment, 0, size_bytes, admission=self._seed_turn)

    def _on_anchor_offered(self, event: AnchorOffered) -> None:
        request = event.request
        if self._anchor_requests.get(request.fragment) == request:
            self.uploads.drop_values(request.fragment)
            self.uploads.add_anchor(request, event.size_bytes)

    def _drop_values(self) -> None:
        self._seed_turn = None
        self._anchor_requests.clear()
        self.uploads.drop_values()

    def _answer(self, query: AnchorQuery) -> None:
        """Report the versions on this machine. Discard downloads of lost fragments, which would outdate the report."""
        self._drop_values()
        for fragment in (index for index, lost in enumerate(query.lost) if lost):
            self._downloads.pop(fragment, None)
            if fragment in self._asked:
                self._asked[fragment].void = True
        versions = tuple(self._delivered.get(fragment, Version(0, 0)) for fragment in range(len(query.lost)))
        self._actions.append(ToSyncer(Anchors(query.turn, versions)))

    def _settled(self, fragment: int, seq: int) -> None:
        """Stop the upload of a contribution that has an outcome."""
        announce = self._announced.get(fragment)
        if announce is not None and announce.seq == seq:
            del self._announced[fragment]
        self.uploads.drop(fragment, seq)

    # ------------------------------------------------------------ downloads

    def _update_ready(self, message: UpdateReady) -> None:
        if self._seed_turn is not None:
            # A learner that was asked for version 0 and was silent meanwhile need not send a whole model.
            self._drop_values()
        if self._anchor_requests.pop(message.fragment, None) is not None:
            self.uploads.drop_values(message.fragment)
        delivered = self._delivered.get(message.fragment)
        if delivered is not None and message.version <= delivered:
            return
        waiting = self._downloads.get(message.fragment)
        if waiting is None or message.version > waiting.version:
            self._downloads[message.fragment] = message

    def _on_download_ended(self, event: DownloadEnded) -> None:
        download = self._asked.pop(event.fragment)
        if event.version is None or not event.hash_ok or download.void:
            self._inboxes.append(event.inbox)
            self._download_after_ns = self._now_ns + BACKOFF_FIRST_NS
            return
        # A newer version of a queued fragment goes to the end. Otherwise one fragment could block a thin downlink
        # forever.
        wanted = self._downloads.pop(event.fragment, None)
        if wanted is not None and wanted.version > event.version:
            self._downloads[event.fragment] = wanted
        self._delivered[event.fragment] = event.version
        arrived = UpdateArrived(
            event.fragment, event.version, event.slot, event.inbox, event.merged, download.exact, event.bytes_per_s
        )
        self._actions.append(ToLearner(arrived))

    # ------------------------------------------------------------ the two queues

    def _pump(self) -> None:
        times = [] if self._leave is None or self._done else self._pump_leave(self._leave)
        if self._connected and not self._done:
            times += [*self.uploads.pump(self._now_ns), *(() if self.leaving else self._pump_download())]
        if times:
            self._actions.append(SetTimer(min(times)))

    def _pump_leave(self, leave: Leave) -> list[int]:
        """Offer the last work, and end when nothing is left or time is up. Returns when to check again."""
        if self._connected and (announce := self._last_upload.advance()):
            self._on_from_learner(FromLearner(replace(announce, counters=leave.counters)))
        if self._now_ns < self._leave_by_ns and not (self._connected and self._last_upload.done):
            return [self._leave_by_ns]
        if self._connected:
            self._actions.append(ToSyncer(replace(leave, uploading=False)))
        self._finish()
        return []

    def _pump_download(self) -> Iterator[int]:
        """Start the downloads that can start. Yields times at which to check again."""
        wanted = [ready for fragment, ready in self._downloads.items() if fragment not in self._asked]
        if not wanted or not self._inboxes or not all(each.requested for each in self._asked.values()):
            return
        if self._now_ns < self._download_after_ns:
            yield self._download_after_ns
            return
        ready = wanted[0]
        inbox = self._inboxes.pop(0)
        self._asked[ready.fragment] = _Download(exact=ready.exact)
        self._actions.append(
            StartDownload(
                ready.fragment, ready.version, inbox, ready.size_bytes, ready.exact, ready.coded_bytes, ready.hash
            )
        )
