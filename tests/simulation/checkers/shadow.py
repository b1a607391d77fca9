"""Members and contributions, recomputed from messages and tape.

Nothing here asks the core. Hooks come in the order in which things happen; the tape is read up to the instant before
each of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import ceil
from typing import TYPE_CHECKING

from atoll.protocol.messages import (
    Announce,
    ContributionId,
    Declare,
    Finishing,
    Heartbeat,
    Leave,
    Outcome,
    Pace,
    Refuse,
    Report,
    SessionId,
    UpdateReady,
    Welcome,
)
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import (
    ClockJumpLine,
    ClosedLine,
    FleetLine,
    GrantLine,
    MemberLine,
    OutcomeLine,
    QuorumLine,
    Record,
    RecoveredLine,
    ReportLine,
    SlotLine,
)
from atoll.syncer.machine.events import (
    Accept,
    BulkProgress,
    ContributionArrived,
    FromShard,
    Hold,
    Received,
    ShardLost,
    StreamClosed,
    StreamOpened,
    SyncerEvent,
)

if TYPE_CHECKING:
    from tests.simulation.world import World

PRESENT = ("joining", "ready", "excluded", "idle")
TRAINING = ("ready", "excluded")
AVERAGE_YOUNG = 8
IDLE_STEPS = 4
LATE = (ReasonCode.SLOT_CLOSED, ReasonCode.BYTES_LATE)


@dataclass(slots=True)
class ShadowContribution:
    """One accepted contribution without an outcome."""

    session: SessionId
    announce: Announce
    progress_at_ns: int
    parts: set[int] = field(default_factory=set)
    """Shards that have theirs."""
    complete: bool = False
    settled: bool = False
    held: bool = False
    """It waits for room (R27)."""
    admission: int = 0
    kept_back_ns: int = 0
    """From its announcement until it was asked for last, where it was held, or lost by a shard."""
    announced_ns: int = 0

    @property
    def id(self) -> ContributionId:
        return ContributionId(self.session, self.announce.fragment, self.announce.seq)


@dataclass(slots=True)
class ShadowMember:
    """One session as an onlooker at the syncer's door would describe it."""

    session: SessionId
    stream: int
    state: str
    clock: int
    stored_clock: int
    """The clock that a restarted syncer would find."""
    last_sign_ns: int
    last_advance_ns: int
    reported_at_ns: int | None = None
    delay_ns: int | None = None
    usual_delay_ns: int = 0
    burst_delay_ns: int = 0
    steps_seen: int = 0
    reported_steps: int = 0
    waiting: bool = False
    has_stopped: bool = False
    declared: bool = False
    uploading: bool = False
    """It has ended, and its agent said that it uploads on (R41)."""
    connected: bool = True
    moved_ns: int = 0
    """When bulk bytes of it last moved."""
    adopted: bool = False
    surplus_until_ns: int = -1
    """After an absence, it has no vote until its first report from this time on."""
    surplus: bool = False
    step_ns: float | None = None
    mean_step_ns: float = 0.0
    stride: int = 1
    elastic_tokens: int = 0
    """The batch that the syncer has last given it."""
    samples: int = 0
    open: dict[int, ShadowContribution] = field(default_factory=dict)
    heard_seq: dict[int, int] = field(default_factory=dict)
    told: dict[int, int] = field(default_factory=dict)
    """Per fragment, the newest version that it was told of."""

    @property
    def reachable(self) -> bool:
        return self.present or (self.uploading and self.connected)

    @property
    def present(self) -> bool:
        return self.state in PRESENT


class Shadow:
    """The roster, once more."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._config = world.config
        self.members: dict[SessionId, ShadowMember] = {}
        self._by_stream: dict[int, ShadowMember] = {}
        self._steps: dict[tuple[SessionId, int], int] = {}
        self._granting: tuple[int, str] | None = None
        self._asking = 0
        """Generation of the Hello that is answered now."""
        self._closing: int | None = None
        self._finishing: set[int] = set()
        """Streams on which it was said that the run is ending."""
        self._closed = 0
        """Newest slot that has closed."""
        self._last_slot = 0
        """The run's last slot before the current event. An announcement can lower it after it has been accepted."""
        self._has_slots_left = False
        """Whether that slot still lacked its quorum."""
        self._late: dict[tuple[SessionId, int], ReasonCode | None] = {}
        """Of each contribution with an outcome: what came too late."""
        self.written: set[ContributionId] = set()
        """Their merge is being committed: their bytes are needed no more (R21)."""
        self._measured_batch = 0.0
        self.reached = self.steps = 0
        self.first_ns: int | None = None
        """When the first clock was far enough for the open slot."""

    def restart(self) -> None:
        """The syncer knows of its members what the tape says, and has no contribution."""
        now_ns = self._world.clock.now_ns
        for known in (self._by_stream, self._finishing, self.written):
            known.clear()
        self.first_ns = None
        self._closed = max(self._closed, self.reached)
        for member in self.members.values():
            for each in (member.open, member.heard_seq, member.told):
                each.clear()
            member.stream = -1
            member.connected = False
            member.reported_at_ns = member.delay_ns = member.step_ns = None
            member.samples = 0
            member.steps_seen = member.reported_steps
            member.waiting = member.declared = member.surplus = False
            member.usual_delay_ns = member.burst_delay_ns = 0
            member.last_sign_ns = member.last_advance_ns = now_ns
            member.clock = member.stored_clock

    # ------------------------------------------------------------ look-ups

    def ready(self) -> list[ShadowMember]:
        return [m for m in self.members.values() if m.state == "ready"]

    def steps_of(self, key: tuple[SessionId, int]) -> int:
        """c_steps of an accepted contribution."""
        return self._steps[key]

    @property
    def batch_tokens(self) -> float:
        """The run's batch (R32)."""
        return self._measured_batch or self._world.first_plan.batch_tokens / self._world.checkers.budget.sites

    def needed(self, *, uploads: bool = False) -> int:
        """K_eff (R3). uploads: for collecting, where slow learners count too (R5)."""
        ready = len(self.ready())
        config = self._config
        if config.mode != "decoupled":
            return max(1, ready)
        quorum = int(self._world.checkers.settings.now("quorum"))
        paces = [m.mean_step_ns * m.stride for m in self.ready() if m.samples]
        counted = ready if uploads else sum(pace <= 1.04 * min(paces) for pace in paces)
        return max(1, min(quorum or -(-counted // 2), ready))

    def kth_step_ns(self) -> float | None:
        """Step time of the K-th fastest ready learner."""
        known = sorted(m.step_ns * m.stride for m in self.ready() if m.step_ns is not None)
        return known[min(self.needed(), len(known)) - 1] * self._world.checkers.traffic.stretch if known else None

    def votes(self, member: ShadowMember) -> bool:
        due = self.steps + self._world.checkers.traffic.open_stretch * self._config.slot_steps
        return member.clock >= due and not member.surplus

    def reach(self, record: QuorumLine) -> None:
        self.reached = record.slot
        self.steps = record.steps
        self.first_ns = None
        for member in self.members.values():
            if member.state != "ready":
                member.clock = member.stored_clock = 0
            member.stored_clock = min(member.stored_clock, self.steps)
            member.clock = member.clock if member.surplus else min(member.clock, self.steps)

    def idle_after_ns(self, member: ShadowMember) -> int:
        return max(int(IDLE_STEPS * (member.step_ns or 0.0)), self._config.liveness_timeout_ns)

    # ------------------------------------------------------------ the wire

    def before(self, event: SyncerEvent) -> None:
        now_ns = self._world.clock.now_ns
        slots = self._world.syncer.core.slots
        self._last_slot = slots.last
        self._has_slots_left = slots.reached < slots.last
        match event:
            case Received(stream, message):
                member = self._by_stream.get(stream)
                if member is not None and (member.state != "ended" or member.uploading):
                    self._received(member, message, now_ns)
                    if isinstance(message, Report):
                        self._time_report(member, message, now_ns)
            case BulkProgress(session):
                found = self.members.get(session)
                if found is not None:
                    self._bulk(found, now_ns)
            case ContributionArrived():
                self._arrived(event, 0)
            case FromShard(shard, ContributionArrived() as part):
                self._arrived(part, shard)
            case ShardLost(shard):
                self._shard_lost(shard)
            case StreamOpened(stream, hello):
                self._granting = (stream, hello.name)
                self._asking = hello.generation
            case StreamClosed(stream):
                self._closing = stream
                if stream in self._by_stream:
                    self._by_stream[stream].connected = False

    def _arrived(self, event: ContributionArrived, shard: int) -> None:
        member = self.members.get(event.id.session)
        contribution = member.open.get(event.id.fragment) if member is not None else None
        if contribution is None or contribution.id != event.id or not (event.hash_ok and event.finite):
            return
        if event.admission == contribution.admission and not contribution.held:
            contribution.parts.add(shard)
            contribution.complete = len(contribution.parts) == len(self._world.syncer.shards)

    def _shard_lost(self, shard: int) -> None:
        """R21: what it had and had not merged must come again."""
        for member in self.members.values():
            for contribution in member.open.values():
                if contribution.id not in self.written:
                    contribution.complete = False
                    contribution.parts.discard(shard)

    def _received(self, member: ShadowMember, message: object, now_ns: int) -> None:
        member.last_sign_ns = now_ns
        match message:
            case Report(counters):
                self._advance(member, counters.steps, message.is_waiting, now_ns)
                member.has_stopped = message.is_waiting
            case Heartbeat(steps, waiting):
                self._advance(member, steps, waiting, now_ns)
            case Leave():
                member.uploading = message.uploading
            case Declare():
                member.declared = True
            case Announce(seq, fragment) if seq > member.heard_seq.get(fragment, 0):
                member.heard_seq[fragment] = seq
                self._advance(member, message.own_step, False, now_ns)

    def _advance(self, member: ShadowMember, steps: int, waiting: bool, now_ns: int) -> None:
        member.waiting = waiting
        if steps > member.steps_seen or waiting:
            member.steps_seen = max(member.steps_seen, steps)
            member.last_advance_ns = now_ns

    def _bulk(self, member: ShadowMember, now_ns: int) -> None:
        member.moved_ns = now_ns
        for contribution in member.open.values():
            if not contribution.complete:
                contribution.progress_at_ns = now_ns
        if member.present:
            member.last_sign_ns = now_ns

    def sent(self, stream: int, name: str, message: object) -> SessionId | None:
        """The syncer says something on a stream: whose it is, None where it is refused."""
        if isinstance(message, Refuse):
            self._refused(message, name)
        if isinstance(message, Welcome):
            member = self.members[SessionId(name, message.generation)]
            self._by_stream.pop(member.stream, None)
            member.stream = stream
            member.connected = True
            member.uploading = member.state == "ended"
            self._by_stream[stream] = member
            member.last_sign_ns = self._world.clock.now_ns
        elif isinstance(message, Finishing):
            self._finishing.add(stream)
        elif isinstance(message, UpdateReady):
            told = self._by_stream.get(stream)
            if told is not None:
                self._told(told, message)
        owner = self._by_stream.get(stream)
        if owner is not None and isinstance(message, Welcome | Pace) and message.progress.accumulation:
            self._follow_batch(owner, self._world.agents[name].spec.step_tokens(message.progress.accumulation))
        if owner is not None and isinstance(message, Outcome):
            due = self._late[owner.session, message.seq]
            code = message.reason.code if message.reason.code in LATE else None
            assert code == due, f"{owner.session} seq {message.seq}: late is {due}, the message says {code} (R4)"
        return owner.session if owner is not None else None

    def _follow_batch(self, member: ShadowMember, tokens: int) -> None:
        """R46: a step with another accumulation takes proportionally long."""
        if member.elastic_tokens and member.step_ns is not None:
            member.step_ns *= tokens / member.elastic_tokens
            member.mean_step_ns *= tokens / member.elastic_tokens
        member.elastic_tokens = tokens

    def _refused(self, message: Refuse, name: str) -> None:
        """R13: a session that has not ended is never refused; a name only while it is in use."""
        current = [m for m in self.members.values() if m.session.name == name and m.state != "ended"]
        if message.kind == "replaced" and self._asking:
            assert all(m.session.generation != self._asking for m in current), (
                f"{name} came back, and was taken for dead"
            )
        if message.kind == "name":
            assert any(m.present and m.stream != -1 for m in current), f"the name {name} is free, and was refused"

    def _told(self, member: ShadowMember, message: UpdateReady) -> None:
        found = self._world.syncer.published[message.fragment]
        assert message.version == found.version, "an update is told that is not published"
        assert message.merged == found.merged_for(member.session), f"{member.session} is told of another's seq (R6)"
        member.told[message.fragment] = message.version.n

    def all_told(self) -> None:
        """A version is published: every present member hears of it."""
        for member in self.members.values():
            if member.present and member.stream in self._world.syncer.streams:
                for fragment, found in self._world.syncer.published.items():
                    lost = fragment in self._world.syncer.core.fragments.lost
                    assert lost or member.told.get(fragment, -1) >= found.version.n, (
                        f"{member.session} was not told of version {found.version.n} of fragment {fragment}"
                    )

    def held(self, action: Hold) -> None:
        """It takes part as any other; what came of it must come again."""
        self.accepted(action)
        contribution = self.members[action.id.session].open[action.id.fragment]
        contribution.complete = False
        contribution.held = True
        contribution.parts.clear()

    def accepted(self, action: Accept | Hold) -> None:
        """R3, R6: from a ready learner, one per fragment, against a version that exists."""
        session = action.id.session
        announce = action.announce
        member = self.members[session]
        current = member.open.get(announce.fragment)
        if current is not None:
            assert current.announce == announce, (
                f"{session} fragment {announce.fragment}: two contributions at once (R6)"
            )
            if action.admission > current.admission:
                current.admission = action.admission
                current.held = False
                current.parts.clear()
                current.progress_at_ns = self._world.clock.now_ns
                current.kept_back_ns = current.progress_at_ns - current.announced_ns
            return
        may_add_slots = member.uploading and self._has_slots_left
        last = announce.slot > self._last_slot and not may_add_slots
        assert announce.final or not last, f"{session} named slot {announce.slot} as a regular one (R22)"
        assert last or member.state in TRAINING or member.uploading, f"{session} takes part and is {member.state} (R3)"
        newest = self._world.syncer.core.fragments.version(announce.fragment)
        assert announce.anchor <= newest, f"{session} is ahead of what exists"
        assert 1 <= announce.c_steps <= announce.counters.steps, f"{session} claims {announce.c_steps} steps"
        assert 1 <= announce.c_tokens <= announce.counters.tokens, f"{session} claims {announce.c_tokens} tokens"
        now_ns = self._world.clock.now_ns
        member.open[announce.fragment] = ShadowContribution(session, announce, now_ns, announced_ns=now_ns)
        self._steps[session, announce.seq] = announce.c_steps

    # ------------------------------------------------------------ the tape

    def read(self, record: Record) -> None:
        match record:
            case GrantLine():
                self._granted(record)
            case FleetLine():
                self._measured_batch = record.batch_tokens
            case MemberLine():
                self._moved(record)
            case ReportLine():
                self._reported(record)
            case ClockJumpLine(now_ns, gap_ns):
                self._overslept(now_ns, gap_ns)
            case ClosedLine():
                self._closed = max(self._closed, record.slot)
            case OutcomeLine():
                session = record.id.session
                self._late[session, record.id.seq] = self._what_was_late(session, record)
                self._settle(record.id)
            case RecoveredLine():
                self._late |= {(each.id.session, each.id.seq): None for each in record.returned}
            case SlotLine():
                for m in record.merged:
                    self._settle(m.id)

    def _granted(self, record: GrantLine) -> None:
        session = record.session
        assert self._granting is not None, "a generation was granted and nobody asked"
        stream, name = self._granting
        assert name == record.session.name
        assert session not in self.members, f"{session} was granted twice"
        others = [m for m in self.members.values() if m.session.name == name and m.state != "ended"]
        assert not others, f"two sessions of {name} at once (R13)"
        assert all(m.session.generation < record.session.generation for m in self.members.values()), "generations grow"
        clock = self.steps
        now_ns = record.now_ns
        member = ShadowMember(session, stream, "joining", clock, clock, now_ns, now_ns)
        self.members[session] = member
        self._by_stream[stream] = member

    def _moved(self, record: MemberLine) -> None:
        """R10: each change of state has its reason in what was heard."""
        member = self.members[record.session]
        assert member.state == record.before, f"{record} but the member is {member.state}"
        now_ns = record.now_ns
        timeout_ns = self._config.liveness_timeout_ns
        reason = record.reason.code
        if record.state == "away" and reason == ReasonCode.DISCONNECTED:
            assert self._closing == member.stream, f"{member.session} is away, its stream did not close"
        elif record.state == "away":
            assert now_ns >= member.last_sign_ns + timeout_ns, f"{member.session} was heard within its timeout (R10)"
            self._check_silence(member, now_ns - timeout_ns)
        elif record.state == "idle" and reason == ReasonCode.PAUSED:
            assert self._world.syncer.was_paused, f"{member.session} is held, and nobody has paused the run (R50)"
        elif record.state == "idle" and record.before in TRAINING:
            assert not member.waiting, f"{member.session} waits by R9 and is called idle"
            assert now_ns >= member.last_advance_ns + self.idle_after_ns(member), f"{member.session} steps (R10)"
        elif record.before == "idle" and record.state == "ready":
            assert member.last_advance_ns == now_ns, f"{member.session} is ready again and has not stepped"
        elif record.state == "ended" and reason == ReasonCode.REPLACED:
            there = member.present and member.stream != -1
            assert not there, f"{member.session} was replaced while it was there (R13)"
        if record.before == "away" and record.state != "ended":
            self._comes_back(member, now_ns)
        if record.before == "joining" and record.state == "ready":
            member.last_advance_ns = now_ns
            member.adopted = True
        member.state = record.state

    def _check_silence(self, member: ShadowMember, since_ns: int) -> None:
        """R10: an agent that sessions, on a line that holds, is heard, also while its training thread hangs."""
        for agent in self._world.processes:
            if agent.session == member.session and agent.alive and agent.stream == member.stream:
                held = agent.was_undelayed_since(since_ns - agent.spec.latency_ns)
                assert not held, f"{member.session} is called silent, its agent lives and its line holds"

    def _time_report(self, member: ShadowMember, report: Report, now_ns: int) -> None:
        before = member.delay_ns
        delay_ns = now_ns - report.sent_ns
        member.delay_ns = delay_ns if report.sent_ns else None
        heartbeat_ns = self._config.heartbeat_interval_ns
        is_between = member.usual_delay_ns + heartbeat_ns < delay_ns < member.burst_delay_ns - heartbeat_ns / 16
        is_draining = member.surplus and is_between
        if before is not None and report.sent_ns and (is_draining or delay_ns > before + heartbeat_ns):
            self._comes_back(member, now_ns)
            member.burst_delay_ns = delay_ns
        elif not member.surplus:
            member.usual_delay_ns = delay_ns

    def _comes_back(self, member: ShadowMember, now_ns: int) -> None:
        member.surplus = True
        member.surplus_until_ns = now_ns + self._config.heartbeat_interval_ns

    def _reported(self, record: ReportLine) -> None:
        """R2: the clock of the report."""
        member = self.members[record.session]
        new = record.steps - member.reported_steps
        if new > 0 and member.reported_at_ns is not None and not member.surplus:
            self._sample(member, (record.now_ns - member.reported_at_ns) / new)
        own = member.elastic_tokens or (record.tokens / record.steps if record.steps else 0)
        small = own and self.batch_tokens >= 1.5 * own and not self._world.checkers.settings.now("quorum")
        member.stride = min(1000, ceil(self.batch_tokens / own)) if small else 1
        new = record.steps // member.stride - member.reported_steps // member.stride
        new = 0 if member.clock == 0 < self.steps else new
        member.adopted = True
        member.reported_steps = record.steps
        member.reported_at_ns = record.now_ns
        member.surplus = member.surplus and record.now_ns < member.surplus_until_ns
        member.clock = member.stored_clock = max(member.clock + new, 0 if member.surplus else self.steps)
        if self.votes(member) and self.first_ns is None:
            self.first_ns = record.now_ns
        assert record.clock == member.clock, f"{member.session}: clock {record.clock}, by R2 {member.clock}"

    def _sample(self, member: ShadowMember, sample_ns: float) -> None:
        mean_ns = member.mean_step_ns if member.samples else sample_ns
        capped_ns = min(sample_ns, 4 * mean_ns) if member.samples >= AVERAGE_YOUNG else sample_ns
        member.mean_step_ns = mean_ns + 1 / min(max(1, member.samples), 100) * (capped_ns - mean_ns)
        if member.samples >= AVERAGE_YOUNG:
            sample_ns = min(sample_ns, IDLE_STEPS * (member.step_ns or 0.0))
        member.samples += 1
        old = member.step_ns
        member.step_ns = sample_ns if old is None else old + self._config.average_rate * (sample_ns - old)

    def _overslept(self, now_ns: int, gap_ns: int) -> None:
        for member in self.members.values():
            member.last_sign_ns += gap_ns
            member.last_advance_ns += gap_ns
            self._comes_back(member, now_ns)
            for contribution in member.open.values():
                contribution.progress_at_ns += gap_ns

    def _what_was_late(self, session: SessionId, record: OutcomeLine) -> ReasonCode | None:
        """Not accepted, for a slot that had closed: its announcement. Not whole when collecting ended: its bytes."""
        contribution = self.members[session].open.get(record.id.fragment)
        accepted = contribution is not None and contribution.id == record.id
        if record.outcome != "missed":
            return None
        if not accepted:
            syncer = self._world.syncer
            regular = record.slot <= syncer.core.slots.last
            return ReasonCode.SLOT_CLOSED if regular and record.slot <= self._closed else None
        assert contribution is not None
        collected = record.reason.code == ReasonCode.BYTES_LATE
        return ReasonCode.BYTES_LATE if collected and not contribution.complete else None

    def _settle(self, key: ContributionId) -> None:
        member = self.members[key.session]
        contribution = member.open.get(key.fragment)
        self.written.discard(key)
        if contribution is not None and contribution.id == key:
            contribution.settled = True
            del member.open[key.fragment]

    # ------------------------------------------------------------ neither early nor late

    def after(self, event: SyncerEvent) -> None:
        """Who is silent or stalled is not counted any more."""
        if isinstance(event, StreamClosed) and not self._world.syncer.core.ended:
            gone = self._by_stream.pop(event.stream, None)
            assert gone is None or gone.stream != event.stream or not gone.present, f"{gone} is there, without a stream"
        self._granting = self._closing = None
        now_ns = self._world.clock.now_ns
        timeout_ns = self._config.liveness_timeout_ns
        if self._world.syncer.core.ended:
            return
        ending = self._world.syncer.core.finish.phase in ("draining", "final", "finished")
        for member in self.members.values():
            if not member.present:
                continue
            if ending and member.stream in self._world.syncer.streams:
                assert member.stream in self._finishing, f"{member.session} was not told that the run is ending (R22)"
            assert now_ns < member.last_sign_ns + timeout_ns, (
                f"{member.session} is {member.state} and silent for a timeout"
            )
            if member.state in TRAINING and not member.waiting:
                assert now_ns < member.last_advance_ns + self.idle_after_ns(member), (
                    f"{member.session} stalls and counts"
                )
