"""Drives the agent's state machine."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, assert_never

from atoll.agent.machine.agent import Agent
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
    Refill,
    Refilled,
    StartDownload,
    StartUpload,
    StopUpload,
    ToLearner,
    ToSyncer,
    UploadEnded,
    UploadSent,
)
from atoll.common.state_machine import SetTimer, Wake
from atoll.learner.machine.events import LearnerEvent
from atoll.protocol.agent_messages import AgentHistory, InboxFreed, MessageReceived
from atoll.protocol.messages import (
    PROTOCOL_VERSION,
    Admitted,
    AnchorQuery,
    ContributionId,
    Hello,
    Merged,
    Refuse,
    SessionId,
    SyncerMessage,
    UpdateReady,
    Version,
    Welcome,
)
from atoll.syncer.machine.events import BulkProgress
from simulator.clock import Timer
from simulator.environment import Environment
from simulator.learner import SimLearner
from simulator.links import Bulk, Line, Rate, Transfer
from simulator.shard import Published
from simulator.specs import MS, LearnerSpec
from simulator.syncer import SimSyncer

NAME_WAIT_NS = 60_000 * MS


class SimAgent:
    """Driver of the agent's state machine in virtual time."""

    def __init__(
        self, world: Environment, syncer: SimSyncer, spec: LearnerSpec, past: AgentHistory | None = None
    ) -> None:
        self._world = world
        self._syncer = syncer
        self.spec = spec
        self.core = Agent(name_wait_ns=NAME_WAIT_NS, past=past)
        self._chance = random.Random(f"agent/{world.seed}/{spec.name}/{len(world.processes)}")
        self.alive = True
        self.session: SessionId | None = None
        self.learner: SimLearner | None = None
        self.stream: int | None = None
        self.up = Line(world.clock, spec.latency_ns)
        self.down = Line(world.clock, spec.latency_ns)
        self.bulk = Bulk(world.clock, self._bulk_moved)
        self.up_rate = Rate(spec.up_bytes_per_s)
        self.down_rate = Rate(spec.down_bytes_per_s)
        self.uploads: dict[int, Any] = {}
        """Upload buffers: the captured contribution of each fragment."""
        self.spares: dict[int, Any] = {}
        self.copies: dict[int, Any] = {}
        self.inboxes: dict[int, Any] = {}
        """Inboxes with downloaded payloads."""
        self.refusals: list[str] = []
        self._control_cuts = 0
        self._suspensions = 0
        self._queue: deque[Callable[[], None]] = deque()
        self._actions: deque[AgentAction] = deque()
        self._sending: dict[tuple[int, int, int], Transfer] = {}
        """Unanswered uploads by shard, fragment and seq."""
        self._fetching: list[Transfer] = []
        """Active downloads."""
        self._held = dict.fromkeys(range(world.config.fragments), Version(1, 0)) if spec.holds_version_0 else {}
        """Bases of differences."""
        self.downloaded_bytes: dict[int, int] = {}
        """Size of each fragment's newest download."""
        self._timer = Timer(world.clock, lambda: self.feed(Wake()))
        self._bad_until_ns = -1
        self._welcomed = False

    @property
    def name(self) -> str:
        return self.spec.name

    def start(self) -> None:
        self._carry_out(self.core.start(now_ns=self._world.clock.now_ns))
        self._world.clock.call_after(self._world.config.heartbeat_interval_ns, self._beat)

    def feed(self, event: AgentEvent) -> None:
        """Handle an event, or queue it while the process is suspended."""
        self.awake(lambda: self._feed(event))

    def _feed(self, event: AgentEvent) -> None:
        if isinstance(event, DownloadEnded):
            self._world.checkers.transfers.download_ended(self, event)
        elif isinstance(event, UploadEnded):
            self._world.checkers.transfers.upload_ended(self, event)
        if self.alive:
            self._carry_out(self.core.handle(event, now_ns=self._world.clock.now_ns))

    def _carry_out(self, actions: list[AgentAction]) -> None:
        """Execute actions in order, even if one of them triggers further actions."""
        busy = bool(self._actions)
        self._actions.extend(actions)
        while self._actions and not busy:
            self._do(self._actions[0])
            self._actions.popleft()

    def _do(self, action: AgentAction) -> None:
        match action:
            case ToSyncer():
                self._to_syncer(action)
            case ToLearner():
                self._to_learner(action.event)
            case StartUpload():
                self._start_upload(action)
            case StopUpload():
                self._stop_upload(action)
            case Refill():
                self._refill(action)
            case StartDownload():
                self._start_download(action)
            case SetTimer():
                self._set_timer(action)
            case Connect():
                self._plan_connect(action)
            case AgentDone():
                self._done()
            case _:
                assert_never(action)

    def _beat(self) -> None:
        if not self.alive:
            return
        learner = self.learner
        steps = learner.machine.ledger.steps if learner is not None else 0
        waiting = learner is not None and learner.blocked
        self._feed(HeartbeatDue(steps, waiting, 0))
        interval_ns = self._world.config.heartbeat_interval_ns
        self._world.clock.call_after(interval_ns, lambda: self.awake(self._beat))

    # ------------------------------------------------------------ session and death

    def die(self) -> None:
        """Kill the process; the syncer sees the stream close."""
        self.alive = False
        self.bulk.drop()
        self._queue.clear()
        if self.stream is not None:
            self._close_at_syncer(self.stream)

    def _close_at_syncer(self, stream: int) -> None:
        delay_ns = self.spec.latency_ns + self._world.linger_ns
        self._world.clock.call_after(delay_ns, lambda: self._syncer.stream_closed(stream))

    def die_alone(self) -> None:
        """Simulate kill -9 of the agent only; its learner keeps training and starts a new one at its next boundary
        (R28).
        """
        self.die()
        if self.learner is not None:
            self.learner.agent_died()

    def heir(self, past: AgentHistory) -> SimAgent:
        """Start the next agent of the same session, with the shared memory that this one left."""
        agent = SimAgent(self._world, self._syncer, self.spec, past)
        agent.session = self.session
        agent.learner = self.learner
        agent.uploads = self.uploads
        agent.spares = self.spares
        agent.inboxes = self.inboxes
        agent.copies = self.copies
        agent.up_rate = self.up_rate
        agent.down_rate = self.down_rate
        self._world.replace_agent(self, agent, past)
        agent.start()
        return agent

    def note_line(self) -> None:
        """Record that the connection to the syncer was impaired until now."""
        self._bad_until_ns = self._world.clock.now_ns

    def line_held_since(self, at_ns: int) -> bool:
        """Whether every message since `at_ns` has reached the syncer without delay."""
        broken = self._suspensions or self._control_cuts or self.up.held
        return self._welcomed and not broken and self._bad_until_ns < at_ns

    @property
    def asleep(self) -> bool:
        return bool(self._suspensions)

    @property
    def unread(self) -> bool:
        """Whether messages that arrived during a suspension are still unread."""
        return bool(self._queue)

    def awake(self, act: Callable[[], None]) -> None:
        """Call `act` now, or when the process resumes."""
        if self._suspensions:
            self._queue.append(act)
        else:
            act()

    def sleep(self) -> None:
        """Suspend agent and training thread."""
        self._suspensions += 1
        self.bulk.hold()

    def wake(self) -> None:
        self._suspensions -= 1
        self.note_line()
        while self._queue and not self._suspensions:
            self._queue.popleft()()
        self.bulk.release()

    # ------------------------------------------------------------ control

    def cut_control(self) -> None:
        """Break the control connection and block new ones until `mend_control`."""
        self._control_cuts += 1
        if self.stream is not None:
            self._close_at_syncer(self.stream)
            self.stream = None
            self.feed(ConnectionLost("cut"))

    def mend_control(self) -> None:
        self._control_cuts -= 1
        self.note_line()

    def _to_syncer(self, action: ToSyncer) -> None:
        stream = self.stream
        message = self._world.as_sent(self, action.message)
        if stream is not None:
            self.up.send(lambda: self._arrive(stream, message))

    def _arrive(self, stream: int, message: object) -> None:
        """Deliver a message to the syncer, unless the connection was cut in transit."""
        if stream == self.stream or not self._world.lossy:
            self._syncer.received(stream, message)

    def _done(self) -> None:
        self.alive = False
        if self.stream is not None:
            stream = self.stream
            self.up.send(lambda: self._syncer.stream_closed(stream))

    def _plan_connect(self, action: Connect) -> None:
        delay_ns = self._chance.uniform(0.5, 1.0) * action.delay_ns
        self._world.clock.call_after(delay_ns, lambda: self.awake(lambda: self._connect(action.generation)))

    def _connect(self, generation: int) -> None:
        if not self.alive:
            return
        if self._control_cuts or not self._syncer.alive:
            self._feed(ConnectionLost("cut"))
            return
        stream = self._world.new_stream()
        self.stream = stream
        self._welcomed = False
        hello = self._hello(generation)
        self.up.send(lambda: self._syncer.stream_opened(stream, self, hello))

    def _hello(self, generation: int) -> Hello:
        layout = self._world.layout
        name = self.spec.name
        leaving = self.core.leaving
        return Hello(PROTOCOL_VERSION, "", name, generation, layout.fingerprint, layout.tensors(), resume_only=leaving)

    def receive(self, stream: int, message: SyncerMessage) -> None:
        """Receive a message from the syncer."""
        self.down.send(lambda: self.awake(lambda: self._deliver(stream, message)))

    def _deliver(self, stream: int, message: SyncerMessage) -> None:
        if stream != self.stream or not self.alive:
            return
        if isinstance(message, Welcome):
            self.note_line()
            self._welcomed = True
            self._world.checkers.transfers.connected(self)
            if message.term > self.core._term:
                self._world.checkers.transfers.new_syncer(self)
            session = SessionId(self.spec.name, message.generation)
            if self.session not in (None, session):
                self._world.checkers.transfers.new_session(self)
            self.session = session
            self._feed(Connected(message))
            return
        if isinstance(message, UpdateReady):
            self._world.checkers.transfers.told(self, message)
        if isinstance(message, Admitted):
            self._world.checkers.transfers.admitted(self, message)
        if isinstance(message, AnchorQuery):
            self._world.checkers.transfers.queried(self, message)
        if isinstance(message, Refuse):
            self.refusals.append(message.kind)
        self._feed(FromSyncer(message))
        self._world.after_delivery(self, message)

    def stream_closed_by_syncer(self, stream: int) -> None:
        def lost() -> None:
            if stream == self.stream and self.alive:
                self.stream = None
                self._feed(ConnectionLost("closed by the syncer"))

        self.down.send(lambda: self.awake(lost))

    def syncer_died(self, stream: int) -> None:
        """Handle a connection reset."""
        self.stream_closed_by_syncer(stream)

    def _to_learner(self, event: LearnerEvent) -> None:
        if self.learner is None and isinstance(event, MessageReceived) and isinstance(event.message, Welcome):
            assert self.session is not None
            self.learner = SimLearner(self._world, self, self.session)
            self._world.sessions.append(self.learner)
            for inbox in range(self._world.config.inboxes):
                self._feed(InboxFreed(inbox))
        if self.learner is not None:
            self.learner.push(event)

    def _set_timer(self, action: SetTimer) -> None:
        self._timer.set(action.at_ns)

    # ------------------------------------------------------------ bulk

    def _bulk_moved(self) -> None:
        if self.session is not None:
            self._syncer.feed(BulkProgress(self.session))

    def _start_upload(self, action: StartUpload) -> None:
        session = self.session
        clock = self._world.clock
        latency_ns = self.spec.latency_ns
        assert session is not None
        self._world.checkers.transfers.upload_begins(self, action)
        began_ns = clock.now_ns
        fragment = action.fragment
        seq = action.seq
        shard = self._syncer.shards[action.shard]
        key = ContributionId(session, fragment, seq)

        def answer(result: str) -> None:
            if self._sending.get((action.shard, fragment, seq)) is not transfer:
                return
            del self._sending[action.shard, fragment, seq]
            size_bytes = transfer.total_bytes if transfer.begun_bytes else 0
            takes_ns = int(transfer.busy_ns * size_bytes / max(1, transfer.begun_bytes))
            ended = UploadEnded(fragment, seq, result, size_bytes, takes_ns, action.shard)
            clock.call_after(latency_ns, lambda: self.feed(ended))

        def ended(transfer: Transfer) -> None:
            if transfer.broken:
                answer("broken")
            elif transfer.stopped:
                answer("unwanted")
            else:
                payload = (self.copies if action.anchor else self.uploads).get(fragment)

                def arrive() -> None:
                    if self._sending.get((action.shard, fragment, seq)) is transfer:
                        shard.upload_arrived(key, payload, action.admission, answer)

                clock.call_after(latency_ns, lambda: shard.awake(arrive))
                sent_ns = max(clock.now_ns - began_ns, 1)
                self.feed(UploadSent(fragment, seq, transfer.moved_bytes, sent_ns, action.shard))

        rates = [self.up_rate, *self._world.site_rates(self.spec, up=True)]
        already_sent = action.again and shard.has(key)
        size_bytes = self._world.wire_bytes(fragment, action.bits)
        transfer = Transfer(0 if already_sent else shard.part_bytes(size_bytes), rates, ended)
        self._sending[action.shard, fragment, seq] = transfer
        if shard.alive:
            self.bulk.start(transfer)
        else:
            self._break(transfer)

    def _refill(self, action: Refill) -> None:
        assert self.learner is not None
        fragment = action.fragment
        spare = self.spares.pop(action.fragment)
        subtract = self.learner.body.subtract
        self.uploads[fragment] = subtract(fragment, spare, self.uploads[fragment]) if action.subtract_sent else spare
        self._world.clock.call_after(MS, lambda: self.feed(Refilled(fragment)))

    def _break(self, transfer: Transfer) -> None:
        """Fail a transfer because the shard is not running."""
        transfer.broken = True
        self._world.clock.call_after(0, lambda: self.bulk.stop(transfer))

    def shard_died(self, shard: int) -> None:
        """Break unanswered uploads to this shard, and all downloads."""
        for key, transfer in list(self._sending.items()):
            if key[0] == shard:
                self._break(transfer)
        for transfer in self._fetching:
            self._break(transfer)

    def _stop_upload(self, action: StopUpload) -> None:
        """Cancel an upload immediately, wherever its bytes are."""
        transfer = self._sending.get((action.shard, action.fragment, action.seq))
        if transfer is not None:
            self.bulk.stop(transfer)

    def _start_download(self, action: StartDownload) -> None:
        """Request a fragment from all shards, and again from those that returned an older version than others."""
        clock = self._world.clock
        latency_ns = self.spec.latency_ns
        session = self.session
        assert session is not None
        fragment = action.fragment
        inbox = action.inbox
        shards = self._syncer.shards
        self._world.checkers.transfers.download_begins(self, fragment)
        found: dict[int, Published | None] = {}

        rates = [self.down_rate, *self._world.site_rates(self.spec, up=False)]
        over = False

        def requested() -> None:
            if not over:
                self.feed(DownloadRequested(fragment))

        def end(event: DownloadEnded) -> None:
            nonlocal over
            over = True
            self.feed(event)

        def failed() -> None:
            broken = DownloadEnded(fragment, inbox, None, 0, Merged(), True)
            clock.call_after(latency_ns, lambda: end(broken))

        def ended(transfer: Transfer) -> None:
            if transfer not in self._fetching:
                return
            self._fetching.remove(transfer)
            if transfer.broken:
                failed()
                return
            hash_ok = self._world.download_is_whole()
            newest = found[0]
            assert newest is not None
            self.inboxes[inbox] = newest.payload
            merged = newest.merged_for(session)
            done = DownloadEnded(fragment, inbox, newest.version, newest.slot, merged, hash_ok, transfer.bytes_per_s)
            self.downloaded_bytes[fragment] = transfer.total_bytes
            self._held[fragment] = newest.version if hash_ok else Version(0, 0)
            clock.call_after(latency_ns, lambda: end(done))
            requested()

        def answered(shard: int, published: Published | None) -> None:
            found[shard] = published
            if len(found) < len(shards):
                return
            served = [each for each in found.values() if each is not None]
            newest = max((each.version for each in served), default=action.version)
            older = [number for number, each in found.items() if each is not None and each.version < newest]
            if len(served) < len(shards):
                failed()
            elif older:
                request(older, newest)
            elif self.alive:
                assert len({each.payload for each in served}) == 1, f"parts of fragment {fragment} do not fit"
                size_bytes = max(each.download_bytes(self._held.get(fragment), action.size_bytes) for each in served)
                transfer = Transfer(size_bytes, rates, ended)
                self._fetching.append(transfer)
                self.bulk.start(transfer)

        def request(numbers: list[int], version: Version) -> None:
            for number in numbers:
                found.pop(number, None)
            for number in numbers:
                serve = partial(shards[number].serve, fragment, version, partial(answered, number))
                clock.call_after(latency_ns, partial(shards[number].awake, serve))

        # Short downloads follow each other without a gap. A long one must end first, or the two would share the link.
        current = self._held.get(fragment, action.version).n + 1 == action.version.n
        expected_bytes = action.coded_bytes if current and action.coded_bytes else action.size_bytes
        if (takes_ns := max(rate.chunk_ns(expected_bytes) for rate in rates)) < latency_ns:
            clock.call_after(takes_ns, requested)
        request(list(range(len(shards))), action.version)
