"""Tracks which learners are ready, idle, away or gone, so that slots wait only for those that train (R10).

    joining --reported--> ready <--stalled/stepped--> idle
    ready <--disagreed/readmitted--> excluded --stalled--> idle
    any of them --closed/silent--> away --returned--> idle (or joining)
    any --left/replaced/over--> ended

A *session* lasts from a learner's join to its end, and is identified by its name and a *generation*. A restarted
learner gets a new session. A closed stream makes a session away at once, but silence only after the liveness timeout.
"""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from statistics import fmean

from atoll.common.state_machine import Average, Table
from atoll.method.batch_share import SiteBatch
from atoll.policy.notice_rules import LOST_SHARE_MIN
from atoll.protocol.config import LAST_UPLOAD_NS, LEARNERS_MAX, SECOND_NS, RunConfig
from atoll.protocol.messages import GENERATION_SHIFT, NO_LINK, Counters, LinkSpeed, Outcome, SessionId, Timings
from atoll.protocol.reasons import HANDOVERS, Reason, ReasonCode
from atoll.storage.tape.records import KnownSession, MemberLine, MergedWork, PlannedEndLine, SessionEndLine
from atoll.storage.tape.states import MemberState
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.checkpoint_steps import CheckpointSteps
from atoll.syncer.machine.learners.contributions import Contribution
from atoll.syncer.machine.learners.ledger import SessionAccount
from atoll.syncer.machine.learners.member_parts import (
    LastWork,
    Liveness,
    MemberData,
    ModelSetup,
    RunPosition,
    SessionEnd,
    StepTimer,
    WarningCounts,
    WorkHistory,
)

NAMES_MAX = 2 * LEARNERS_MAX
"""Number of names whose newest session is remembered, so that an older one that reconnects can be refused."""
IDLE_STEPS = 4
"""A learner is idle after this many of its own steps, and at least the liveness timeout, without a new one."""
KEEPING_UP = 1.04
"""A learner keeps up if its steps take at most this many times as long as the fastest learner's steps.

Only learners that keep up count toward the default size of the quorum.
"""
UPLOADER_WAIT_NS = 60 * SECOND_NS
"""Time to wait for a silent agent that still has to upload the last work of an ended session."""


class MemberCause(StrEnum):
    """Reasons for a session to change its state."""

    REPORTED = "reported"
    STALLED = "stalled"
    STEPPED = "stepped"
    DISAGREED = "disagreed"
    READMITTED = "readmitted"
    CLOSED = "closed"
    SILENT = "silent"
    GONE = "gone"
    RETURNED = "returned"
    RETURNED_EARLY = "returned early"


PRESENT_STATES = frozenset({MemberState.JOINING, MemberState.READY, MemberState.EXCLUDED, MemberState.IDLE})
TRAINING_STATES = frozenset({MemberState.READY, MemberState.EXCLUDED})

MEMBER = Table(
    name="member",
    initial=MemberState.JOINING,
    final=frozenset({MemberState.ENDED}),
    rows={
        (MemberState.JOINING, MemberCause.REPORTED): MemberState.READY,
        (MemberState.READY, MemberCause.STALLED): MemberState.IDLE,
        (MemberState.IDLE, MemberCause.STEPPED): MemberState.READY,
        (MemberState.READY, MemberCause.DISAGREED): MemberState.EXCLUDED,
        (MemberState.EXCLUDED, MemberCause.READMITTED): MemberState.READY,
        (MemberState.EXCLUDED, MemberCause.STALLED): MemberState.IDLE,
        (MemberState.EXCLUDED, MemberCause.CLOSED): MemberState.AWAY,
        (MemberState.EXCLUDED, MemberCause.SILENT): MemberState.AWAY,
        (MemberState.EXCLUDED, MemberCause.GONE): MemberState.ENDED,
        (MemberState.JOINING, MemberCause.CLOSED): MemberState.AWAY,
        (MemberState.READY, MemberCause.CLOSED): MemberState.AWAY,
        (MemberState.IDLE, MemberCause.CLOSED): MemberState.AWAY,
        (MemberState.JOINING, MemberCause.SILENT): MemberState.AWAY,
        (MemberState.READY, MemberCause.SILENT): MemberState.AWAY,
        (MemberState.IDLE, MemberCause.SILENT): MemberState.AWAY,
        (MemberState.AWAY, MemberCause.RETURNED): MemberState.IDLE,
        (MemberState.AWAY, MemberCause.RETURNED_EARLY): MemberState.JOINING,
        (MemberState.JOINING, MemberCause.GONE): MemberState.ENDED,
        (MemberState.READY, MemberCause.GONE): MemberState.ENDED,
        (MemberState.IDLE, MemberCause.GONE): MemberState.ENDED,
        (MemberState.AWAY, MemberCause.GONE): MemberState.ENDED,
    },
)


@dataclass(slots=True)
class Member:
    """One session of a learner."""

    session: SessionId
    stream: int | None
    """Its control stream; None while it is disconnected."""
    account: SessionAccount
    pace: StepTimer
    liveness: Liveness
    position: RunPosition
    history: WorkHistory
    transfer_ns: Average
    """Time from the announcement of a contribution to its arrival."""
    state: MemberState = MEMBER.initial
    has_model: bool = False
    """Whether it has loaded its first parameters from the syncer."""
    has_announced_all: bool = False
    """Whether it has announced all its work for the final round."""
    uploading: bool = False
    """Whether the session has ended, but its agent may still announce and upload its last work."""
    open: dict[int, Contribution] = field(default_factory=dict)
    """Contributions without an outcome, by fragment."""
    link: LinkSpeed = NO_LINK
    timings: Timings = field(default_factory=Timings)
    data: MemberData = field(default_factory=MemberData)
    setup: ModelSetup = field(default_factory=ModelSetup)
    warnings: WarningCounts = field(default_factory=WarningCounts)
    end: SessionEnd = field(default_factory=SessionEnd)

    @property
    def present(self) -> bool:
        """Whether it is connected and within its liveness timeout."""
        return self.state in PRESENT_STATES

    @property
    def reachable(self) -> bool:
        """Whether the learner's agent is connected. An agent may stay after its session, to upload the last work."""
        return self.present or (self.uploading and self.stream is not None)

    @property
    def upload_deadline_ns(self) -> int:
        """Time at which the syncer stops waiting for the last work of this ended session."""
        return min(self.liveness.last_sign_ns, self.end.at_ns + LAST_UPLOAD_NS) + UPLOADER_WAIT_NS

    @property
    def ready(self) -> bool:
        return self.state is MemberState.READY

    @property
    def training(self) -> bool:
        """Whether it is ready, or would be if it were not excluded."""
        return self.state in TRAINING_STATES

    @property
    def is_founder(self) -> bool:
        """Whether the learner joined before the first slot."""
        return self.history.first_slot == 0

    @property
    def batch_tokens(self) -> float:
        """Tokens per step: its present batch if it is elastic, or else the mean, which is 0 before the first step."""
        if self.setup.elastic_batch is not None:
            return self.setup.elastic_batch.tokens
        received = self.account.received
        return received.tokens / received.steps if received.steps else 0.0

    def change_batch(self, batch: SiteBatch) -> None:
        """Record an elastic learner's batch. Its step time changes in proportion."""
        before = self.setup.elastic_batch
        if before is not None:
            self.pace.scale(batch.tokens / before.tokens)
        self.setup.elastic_batch = batch

    @property
    def passes_per_ns(self) -> float:
        """Recent speed in passes over the data; 0 while it is unknown."""
        step_ns = self.pace.recent_step_ns
        if not step_ns:
            return 0.0
        return self.position.passes / self.pace.reported_steps / step_ns

    @property
    def tokens_per_ns(self) -> float:
        """Long-term throughput; 0 before its steps are timed."""
        mean_step_ns = self.pace.mean_step_ns
        if not mean_step_ns.count:
            return 0.0
        return self.batch_tokens / max(1.0, mean_step_ns.get())

    @property
    def unmerged_tokens(self) -> float:
        """Tokens without an outcome, averaged over fragments."""
        return fmean(map(self.account.unsettled, range(len(self.account.merged))))

    @property
    def unmerged_ns(self) -> float:
        """Time that it took to train its unmerged work; 0 before its steps are timed."""
        return self.unmerged_tokens / self.tokens_per_ns if self.tokens_per_ns else 0.0


class Roster:
    """All sessions. At most one per name has not ended."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._config: RunConfig = ctx.config
        self._current: dict[str, Member] = {}
        self._ordered: list[Member] = []
        self._by_stream: dict[int, Member] = {}
        self._settling: dict[SessionId, Member] = {}
        """Ended sessions that still have open contributions, or whose agents may still upload."""
        self._newest: OrderedDict[str, int] = OrderedDict()
        """Newest generation of each name, least recently granted first."""
        self._ended: dict[str, ReasonCode] = {}
        """Reason for the end of each name's newest session, if that has ended."""
        self._granted = 0
        self._ready: list[Member] | None = None
        """Cached result of `ready`; None after any state has changed."""
        self._earliest_deadline_ns: int | None = None
        """Earliest time at which a member can be silent or stalled. Until then, `expire` need not check them all."""
        self.changes = 0
        """Counts arrivals, departures and changes of state."""
        self.term = 0
        self.checkpoint_steps = CheckpointSteps(ctx.config)
        self.ended_tokens = 0.0
        """Tokens of ended sessions that count toward a token budget, less those that adoptions have dropped."""

    # ------------------------------------------------------------ look-ups

    def __iter__(self) -> Iterator[Member]:
        """Iterate over the current sessions in id order, without ended ones."""
        return iter(self._ordered)

    def __len__(self) -> int:
        return len(self._ordered)

    def _sort_members(self) -> None:
        """Rebuild the sorted list. It is a new object, so that a loop over the old one may end sessions."""
        self._ordered = sorted(self._current.values(), key=lambda member: member.session)
        self._ready = None
        self.changes += 1

    def present(self) -> list[Member]:
        """Return connected members in id order."""
        return [member for member in self._ordered if member.present]

    def reachable(self) -> list[Member]:
        """Return connected members and connected uploaders, in id order."""
        return [member for member in self.with_settling() if member.reachable]

    def uploaders(self) -> list[Member]:
        """Return the ended sessions whose agents may still upload."""
        return [member for member in self._settling.values() if member.uploading]

    def overdue_uploaders(self) -> list[Member]:
        """Return the uploaders that are no longer expected."""
        return [member for member in self.uploaders() if self._ctx.now_ns >= member.upload_deadline_ns]

    def within_timeout(self, member: Member) -> bool:
        """Return whether a member is connected, or has lost its stream so recently that it may still return."""
        alive_until_ns = member.liveness.last_sign_ns + self._config.liveness_timeout_ns
        return member.present or (member.state is MemberState.AWAY and self._ctx.now_ns < alive_until_ns)

    def returning(self) -> list[Member]:
        """Return the members that are connected, or may still return after a broken connection."""
        return [member for member in self._ordered if self.within_timeout(member)]

    def ready(self) -> list[Member]:
        """Return the members that count toward the quorum and that slots wait for."""
        if self._ready is None:
            self._ready = [member for member in self._ordered if member.ready]
        return self._ready

    def with_settling(self) -> list[Member]:
        """Return the current sessions, and the ended ones that may still have open contributions, in id order."""
        if not self._settling:
            return self._ordered
        return sorted([*self._current.values(), *self._settling.values()], key=lambda member: member.session)

    def by_name(self, name: str) -> Member | None:
        return self._current.get(name)

    def newest_generation(self, name: str) -> int:
        """Return the newest generation granted under this name; 0 if none is remembered."""
        return self._newest.get(name, 0)

    def by_stream(self, stream: int) -> Member | None:
        return self._by_stream.get(stream)

    def by_session(self, session: SessionId) -> Member | None:
        """Return the member of this session, even if the session has ended and still has open contributions."""
        member = self._current.get(session.name)
        if member is not None and member.session == session:
            return member
        return self._settling.get(session)

    @property
    def scripts_ended(self) -> bool:
        """Whether every learner has stopped early on purpose, so that none is expected back.

        A restarted syncer does not remember how earlier sessions ended.
        """
        return not self._current and bool(self._ended) and set(self._ended.values()) == {ReasonCode.LEFT}

    def confirm_stop(self, session: SessionId) -> None:
        """Record a launcher's confirmation that its script stopped on purpose, so that it is not expected back.

        Only a learner's newest session counts, and only if it ended without an error.
        """
        is_newest = self.newest_generation(session.name) == session.generation
        if is_newest and self._ended.get(session.name) is ReasonCode.STOPPING:
            self._ended[session.name] = ReasonCode.LEFT
            self._ctx.write(PlannedEndLine(self._ctx.now_ns, session))

    def longest_away(self) -> Member:
        """Return the disconnected member with the oldest sign of life."""
        away = [member for member in self if not member.present]
        return min(away, key=lambda member: (member.liveness.last_sign_ns, member.session))

    def kth_step_ns(self, k: int) -> float | None:
        """Return the time that the k-th fastest ready learner needs for a step of the run, if any is timed."""
        timed = [member for member in self.ready() if member.pace.step_ns.count]
        if not timed:
            return None
        steps_ns = sorted(member.pace.step_ns.get() * member.position.stride for member in timed)
        return steps_ns[min(k, len(steps_ns)) - 1]

    def count_lagging(self) -> int:
        """Return the number of ready learners that are slower than the fastest, or not timed yet."""
        ready = self.ready()
        timed = [member for member in ready if member.pace.mean_step_ns.count]
        steps_ns = [member.pace.mean_step_ns.get() * member.position.stride for member in timed]
        limit_ns = KEEPING_UP * min(steps_ns, default=0.0)
        keeping_up = [step_ns for step_ns in steps_ns if step_ns <= limit_ns]
        return len(ready) - len(keeping_up)

    def budget_tokens(self, member: Member) -> float:
        """Return a member's merged and overwritten tokens as a budget counts them, averaged over fragments."""
        settled = sum(member.account.merged) + member.account.counted_overwritten
        return settled / self._config.fragments

    def settled_tokens(self) -> float:
        """Return the `budget_tokens` of all sessions so far."""
        return self.ended_tokens + sum(map(self.budget_tokens, self.with_settling()))

    # ------------------------------------------------------------ session cycle

    def grant(self, name: str, stream: int, slot: int, clock: int) -> Member:
        """Start a session under a free name. Its generation, term * 2^32 + n, is unique across syncers (R13)."""
        assert name not in self._current
        self._stop_expecting(name)
        session = SessionId(name, (self.term << GENERATION_SHIFT) + self._granted + 1)
        self._granted += 1
        member = Member(
            session=session,
            stream=stream,
            account=SessionAccount.empty(self._config.fragments),
            pace=StepTimer(Average(self._config.average_rate)),
            liveness=Liveness.since(self._ctx.now_ns),
            position=RunPosition(clock),
            history=WorkHistory(first_slot=slot),
            transfer_ns=Average(self._config.average_rate),
        )
        self._current[name] = member
        self._newest[name] = session.generation
        self._newest.move_to_end(name)
        if len(self._newest) > NAMES_MAX:
            oldest_name, _ = self._newest.popitem(last=False)
            self._ended.pop(oldest_name, None)
        self._sort_members()
        self._by_stream[stream] = member
        self._track_deadline(member)
        return member

    def _stop_expecting(self, name: str) -> None:
        """Record that a learner whose session had ended is back.

        In a chain of batch jobs, the next job may run on another host and so have a new name. An unknown name therefore
        counts as the return of a job that has ended.
        """
        ended_jobs = [other for other, reason in self._ended.items() if reason is ReasonCode.JOB_ENDED]
        if name not in self._newest and ended_jobs:
            name = ended_jobs[0]
        self._ended.pop(name, None)

    def restore(
        self, previous: KnownSession, merged: Mapping[int, MergedWork], outcomes: dict[int, Outcome], slot: int
    ) -> None:
        """Restore a session from before the syncer's restart. It must return within the liveness timeout.

        Args:
            previous: The session as the tape describes it.
            merged: Its newest merged work, by fragment.
            outcomes: The outcome of its newest unmerged work, by fragment.
            slot: The newest slot with a quorum.
        """
        name = previous.session.name
        member = Member(
            session=previous.session,
            stream=None,
            account=self._restored_account(previous),
            pace=StepTimer(Average(self._config.average_rate), reported_steps=previous.reported_steps),
            liveness=Liveness.since(self._ctx.now_ns, previous.reported_steps),
            position=RunPosition(previous.clock, passes=previous.passes),
            history=_restored_history(merged, outcomes, slot),
            transfer_ns=Average(self._config.average_rate),
            state=MemberState(previous.state),
            has_model=previous.adopted,
        )
        self._newest[name] = max(previous.session.generation, self.newest_generation(name))
        if member.state is MemberState.ENDED:
            self._settling[member.session] = member
            member.end = SessionEnd(previous.reason, self._ctx.now_ns)
            member.uploading = previous.reason.code in HANDOVERS
            self.close_ledger(member)
            return
        self._current[name] = member
        self._sort_members()
        self._track_deadline(member)

    def _restored_account(self, previous: KnownSession) -> SessionAccount:
        zeros = (0,) * self._config.fragments
        received = Counters(*previous.computed, zeros, zeros)
        merged_tokens = list(previous.merged or zeros)
        return SessionAccount(received, merged_tokens, excluded=previous.session.name in self._ctx.fleet.excluded)

    def expects_returns(self) -> bool:
        """Return whether a member that was ready before the syncer's restart may still return in time."""
        return any(member.stream is None for member in self.ready())

    def attach(self, member: Member, stream: int) -> None:
        """Continue a session on a new stream."""
        if member.stream is not None:
            self._by_stream.pop(member.stream, None)
        member.stream = stream
        self._by_stream[stream] = member
        self.changes += 1
        self.record_sign(member)

    def detach(self, stream: int) -> None:
        """Remove a closed stream. Does nothing if no member uses that stream anymore."""
        member = self._by_stream.pop(stream, None)
        if member is None:
            return
        member.stream = None
        if member.present:
            self.move(member, MemberCause.CLOSED, Reason(ReasonCode.DISCONNECTED))

    def end(self, member: Member, reason: Reason, *, uploading: bool = False) -> None:
        """End a session. Its complete contributions stay, and its ledger closes when the last one has an outcome.

        With `uploading`, its stream stays open until this is called again, so that the agent can upload the learner's
        last work (R41).
        """
        if member.state is not MemberState.ENDED:
            self.move(member, MemberCause.GONE, reason)
            del self._current[member.session.name]
            self._ended[member.session.name] = reason.code
            self._sort_members()
            self._settling[member.session] = member
            member.end = SessionEnd(reason, self._ctx.now_ns)
        member.uploading = uploading
        if member.stream is not None and not uploading:
            self._by_stream.pop(member.stream, None)
            member.stream = None
        self.close_ledger(member)

    def close_ledger(self, member: Member) -> None:
        """Record the final token counts of an ended session once it has no open contributions."""
        if member.open or member.uploading or member.state is not MemberState.ENDED or member.end.ledger_closed:
            return
        member.end.ledger_closed = True
        self._settling.pop(member.session, None)
        warn_of_unmerged_work(self._ctx, member)
        received = member.account.received
        timings = member.timings
        budget_tokens = self.budget_tokens(member)
        self.ended_tokens += budget_tokens
        self._ctx.write(
            SessionEndLine(
                now_ns=self._ctx.now_ns,
                session=member.session,
                reason=member.end.reason,
                steps=received.steps,
                tokens=received.tokens,
                loss_sum=received.loss_sum,
                merged=tuple(member.account.merged),
                overwritten=member.account.overwritten_at_end(),
                lost=member.account.lost_at_end(),
                blocked_ns=timings.blocked_ns,
                step_ns=timings.step_ns,
                step_ns_max=timings.step_ns_max,
                gap_ns_max=timings.gap_ns_max,
                budget_tokens=budget_tokens,
            )
        )

    def move(self, member: Member, cause: MemberCause, reason: Reason) -> None:
        """Make one transition and record it on the tape."""
        before = member.state
        member.state = MEMBER.move(before, cause)
        self._ready = None
        self.changes += 1
        if not member.present:
            self.checkpoint_steps.reserve_after(member.position.checkpoint_step)
        self._ctx.write(MemberLine(self._ctx.now_ns, member.session, before.value, member.state.value, reason))
        self.follow_exclusion(member)

    def is_excluded(self, member: Member) -> bool:
        """Return whether its work is refused. An exclusion belongs to the name, so a restart does not end it."""
        return member.session.name in self._ctx.fleet.excluded

    def follow_exclusion(self, member: Member) -> None:
        """Move a member between ready and excluded if its name has entered or left the run's list."""
        member.account.excluded = self.is_excluded(member)
        if member.state is MemberState.READY and self.is_excluded(member):
            self.move(member, MemberCause.DISAGREED, Reason(ReasonCode.DISAGREES))
        elif member.state is MemberState.EXCLUDED and not self.is_excluded(member):
            self.move(member, MemberCause.READMITTED, Reason(ReasonCode.READMITTED))

    # ------------------------------------------------------------ liveness

    def record_sign(self, member: Member) -> None:
        """Record a sign of life; a member that was away is back."""
        member.liveness.last_sign_ns = self._ctx.now_ns
        if member.state is MemberState.AWAY and member.stream is not None:
            cause = MemberCause.RETURNED if member.has_model else MemberCause.RETURNED_EARLY
            member.pace.begin_catching_up(self._ctx.now_ns)
            self.move(member, cause, Reason(ReasonCode.BACK))
            self._track_deadline(member)

    def record_steps(self, member: Member, steps: int, *, waiting: bool) -> None:
        """Record the steps from a heartbeat, report or announcement. An idle member that advances is ready again."""
        has_advanced = member.liveness.record_steps(steps, self._ctx.now_ns, waiting=waiting)
        if has_advanced and member.state is MemberState.IDLE:
            self.move(member, MemberCause.STEPPED, Reason(ReasonCode.WAITING if waiting else ReasonCode.STEPPING))
        self._track_deadline(member)

    def record_report(self, member: Member, steps: int) -> int:
        """Time the cumulative steps of a report, and return how many of them are new."""
        new_steps = member.pace.record_steps(steps, self._ctx.now_ns)
        self.mark_model_loaded(member)
        self._track_deadline(member)
        return new_steps

    def mark_model_loaded(self, member: Member) -> None:
        """Record that a member has loaded its first parameters. Any report or announcement proves that."""
        if member.has_model:
            return
        member.has_model = True
        member.liveness.last_advance_ns = self._ctx.now_ns
        if member.state is MemberState.JOINING:
            self.move(member, MemberCause.REPORTED, Reason(ReasonCode.FIRST_PARAMETERS))

    def idle_after_ns(self, member: Member) -> int:
        """Return the time without a step after which a member is idle.

        It is 4 of its own steps, but at least the liveness timeout, because on a busy machine a short pause does not
        mean that it hangs.
        """
        return max(int(IDLE_STEPS * member.pace.step_ns.get()), self._config.liveness_timeout_ns)

    def clock_jumped(self, gap_ns: int) -> None:
        """Extend all liveness timeouts after the syncer was suspended."""
        for member in self:
            member.liveness.extend_timeouts(gap_ns)
            member.pace.begin_catching_up(self._ctx.now_ns)
        for member in self.uploaders():
            member.liveness.last_sign_ns += gap_ns
        for member in self.with_settling():
            for contribution in member.open.values():
                contribution.progress_at_ns += gap_ns

    def _deadline_ns(self, member: Member) -> int:
        """Return the time at which a member counts as silent or stalled, if nothing more arrives from it."""
        deadline_ns = member.liveness.last_sign_ns + self._config.liveness_timeout_ns
        if member.training and not member.liveness.waiting:
            return min(deadline_ns, member.liveness.last_advance_ns + self.idle_after_ns(member))
        return deadline_ns

    def _track_deadline(self, member: Member) -> None:
        """Make sure that `expire` runs no later than this member's deadline."""
        deadline_ns = self._deadline_ns(member)
        if self._earliest_deadline_ns is None or deadline_ns < self._earliest_deadline_ns:
            self._earliest_deadline_ns = deadline_ns

    def expire(self) -> None:
        """Mark the members that have been silent for too long as away, and those that take no steps as idle."""
        now_ns = self._ctx.now_ns
        if self._earliest_deadline_ns is None or now_ns < self._earliest_deadline_ns:
            return
        for member in self._ordered:
            if not member.present or now_ns < self._deadline_ns(member):
                continue
            if now_ns >= member.liveness.last_sign_ns + self._config.liveness_timeout_ns:
                timeout_s = self._config.liveness_timeout_ns / 1e9
                self.move(member, MemberCause.SILENT, Reason(ReasonCode.SILENT, f"{timeout_s:.1f} s"))
            else:
                limit_ns = self.idle_after_ns(member)
                self.move(member, MemberCause.STALLED, Reason(ReasonCode.STALLED, f"for {limit_ns / 1e9:.1f} s"))
        deadlines = (self._deadline_ns(member) for member in self._ordered)
        self._earliest_deadline_ns = min(
            (deadline_ns for deadline_ns in deadlines if deadline_ns > now_ns), default=None
        )

    def next_deadline_ns(self) -> int | None:
        """Return the earliest time at which `expire` may have something to do, or an uploader is overdue."""
        deadlines = [member.upload_deadline_ns for member in self.uploaders()]
        if self._earliest_deadline_ns is not None:
            deadlines.append(self._earliest_deadline_ns)
        return min(deadlines, default=None)


def _restored_history(merged: Mapping[int, MergedWork], outcomes: dict[int, Outcome], slot: int) -> WorkHistory:
    """Rebuild a session's history from the merges and outcomes on the tape."""
    merged_seqs = {fragment: work.seq for fragment, work in merged.items()}
    later_seqs = {fragment: max(outcome.seq, merged_seqs.get(fragment, 0)) for fragment, outcome in outcomes.items()}
    return WorkHistory(
        first_slot=slot,
        last_work={fragment: LastWork(work.slot, None) for fragment, work in merged.items()},
        newest_seq=merged_seqs | later_seqs,
        last_outcome=outcomes,
    )


def _cause_of_loss(member: Member) -> str:
    """Return the end of the notice about unmerged work, which names the cause if there is an obvious one."""
    if member.account.excluded:
        return f"; it was excluded, because {ReasonCode.DISAGREES.sentence}"
    count = member.warnings.refusals
    if count:
        return f"; {count} of its contributions {'was' if count == 1 else 'were'} refused"
    return ""


def warn_of_unmerged_work(ctx: Context, member: Member) -> None:
    """Notify if a noticeable share of an ended session's work is not merged, weighted by fragment size."""
    received = member.account.received
    sizes = ctx.layout.fragment_sizes
    lost = sum(size * missing for size, missing in zip(sizes, member.account.lost_at_end(), strict=True))
    whole = received.tokens * sum(sizes)
    if lost <= LOST_SHARE_MIN * whole:
        return
    ending = f"learner {member.session.name} ended ({member.end.reason})"
    # A restart comes long after its crash, and must not look like a second one.
    if member.end.reason.code is ReasonCode.REPLACED:
        ending = f"learner {member.session.name} is restarting; it had stopped"
    ctx.notice(
        f"{ending} with {100 * lost / whole:.1f}% of its work not merged: {lost / sum(sizes):,.0f} of "
        f"{received.tokens:,} tokens are lost{_cause_of_loss(member)}"
    )
