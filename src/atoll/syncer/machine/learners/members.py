"""Tracks which learners are ready, idle, away or gone, so that slots wait only for those that train (R10).

    joining --reported--> ready <--stalled/stepped--> idle
    ready <--disagreed/readmitted--> excluded --stalled--> idle
    any of them --closed/silent--> away --returned--> idle (or joining)
    any --left/replaced/over--> ended

Liveness belongs to a session (name, generation), never to a name. A closed stream counts as a disconnect at
once; silence counts only after the liveness timeout.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from statistics import fmean

from atoll.common.state_machine import Average, Table
from atoll.method.token_units import token_worth
from atoll.method.weighting import Work
from atoll.protocol.config import LAST_UPLOAD_NS, LEARNERS_MAX, SECOND_NS, RunConfig
from atoll.protocol.initial_weights import UNKNOWN_WEIGHTS, InitialWeights
from atoll.protocol.messages import NO_LINK, Counters, LinkSpeed, Outcome, RowsRequest, SessionId, Timings
from atoll.protocol.notice_rules import LOST_SHARE_MIN
from atoll.protocol.reasons import HANDOVERS, NO_REASON, Reason, ReasonCode
from atoll.storage.tape.records import KnownSession, MemberLine, MergedWork, SessionEndLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.contributions import Contribution
from atoll.syncer.machine.learners.file_offers import OwnFiles
from atoll.syncer.machine.learners.ledger import SessionAccount

GENERATION_SHIFT = 32
NAMES_MAX = 2 * LEARNERS_MAX
"""Number of names whose newest session is remembered, so that an older one that reconnects can be refused."""
IDLE_STEPS = 4
"""A learner is idle after this many of its own steps, and at least the liveness timeout, without a new one."""
KEEPING_UP = 1.04
"""A learner affects the default quorum size only if its step time is at most this multiple of the fastest one's."""
MEAN_REPORTS = 100
"""Number of reports over which step times are averaged to compare learners."""
RECENT_REPORTS = 16
UPLOADER_WAIT_NS = 60 * SECOND_NS
"""Time to wait for a silent agent that still has to upload the last work of an ended session."""

MEMBER = Table(
    name="member",
    initial="joining",
    final=frozenset({"ended"}),
    rows={
        ("joining", "reported"): "ready",
        ("ready", "stalled"): "idle",
        ("idle", "stepped"): "ready",
        ("ready", "disagreed"): "excluded",
        ("excluded", "readmitted"): "ready",
        ("excluded", "stalled"): "idle",
        ("excluded", "closed"): "away",
        ("excluded", "silent"): "away",
        ("excluded", "gone"): "ended",
        ("joining", "closed"): "away",
        ("ready", "closed"): "away",
        ("idle", "closed"): "away",
        ("joining", "silent"): "away",
        ("ready", "silent"): "away",
        ("idle", "silent"): "away",
        ("away", "returned"): "idle",
        ("away", "returned early"): "joining",
        ("joining", "gone"): "ended",
        ("ready", "gone"): "ended",
        ("idle", "gone"): "ended",
        ("away", "gone"): "ended",
    },
)


@dataclass(slots=True)
class Member:
    """One session and its state."""

    session: SessionId
    stream: int | None
    account: SessionAccount
    step_ns: Average
    transfer_ns: Average
    """Time from announcement to arrival of a contribution."""
    last_sign_ns: int
    last_advance_ns: int
    granted_ns: int = 0
    state: str = MEMBER.initial
    adopted: bool = False
    """True once it has reported with its first parameters."""
    weights: InitialWeights = UNKNOWN_WEIGHTS
    model_settings: str | None = None
    """These two are from its Hello."""
    first_slot: int = 0
    """Newest slot with a quorum when the learner joined, or when the syncer restarted."""
    last_work: dict[int, tuple[int, Work | None]] = field(default_factory=dict)
    """Slot and size of its newest merged contribution to each fragment. The size is None after an outage."""
    stride: int = 1
    """Number of its steps that count as one step of the run; above 1 if its batch is much smaller than the run's."""
    mean_step_ns: Average = field(default_factory=lambda: Average(1.0))
    """Long-term step time, which jitter hardly changes."""
    recent_steps_ns: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_REPORTS))
    rows_request: RowsRequest | None = None
    """Its newest request for rows, with which those of other learners are compared."""
    files: dict[int, OwnFiles] = field(default_factory=dict)
    """The sources of its streams, by its own keys."""
    data: Hashable = None
    """Identifies the shared data that it reads now; None if that is unknown."""
    uneven: bool = False
    """Whether it may read another kind of data than the others do, according to its newest report."""
    passes: float = 0.0
    """Its passes over the data that the run has counted."""
    epochs: float = 0.0
    """With private data: the run's epochs when it joined or returned, plus its passes since then."""
    steps_seen: int = 0
    reported_steps: int = 0
    reported_at_ns: int | None = None
    """Time of the last report, from which steps are timed; None before the first one."""
    waiting: bool = False
    clock: int = 0
    """Its position on the run's clock, in steps of the run; 0 if the run has left it behind."""
    catching_up: bool = False
    """Whether its reports were queued, as after an absence. They arrive together, and must not trigger a slot each."""
    returned_ns: int = 0
    echo_ns: int = 0
    echo_at_ns: int = 0
    """`sent_ns` of its newest report, and when that report was read."""
    link: LinkSpeed = NO_LINK
    declared: bool = False
    timings: Timings = field(default_factory=Timings)
    open: dict[int, Contribution] = field(default_factory=dict)
    """Contributions without an outcome, by fragment."""
    newest_seq: dict[int, int] = field(default_factory=dict)
    last_outcome: dict[int, Outcome] = field(default_factory=dict)
    frozen: tuple[float, ...] = ()
    """Checksums of its frozen parameters, from its newest report."""
    base_warned: bool = False
    batches_compared: bool = False
    lr: float = 0.0
    units_warned: bool = False
    notes: int = 0
    """Number of its notes that were handled."""
    refusals: int = 0
    raised: int = 0
    """Number of merged contributions whose norms were far above the usual."""
    first_miss_ns: int | None = None
    """Time of the first missed contribution since the last merge."""
    missed_fragments: set[int] = field(default_factory=set)
    """Fragments of which a contribution was missed since the last merge."""
    uploading: bool = False
    """Whether the session has ended, but its agent may still announce and upload its last work."""
    ended_ns: int = 0
    ledger_closed: bool = False
    end_reason: Reason = NO_REASON

    @property
    def present(self) -> bool:
        """Whether it is connected and within its liveness timeout."""
        return self.state in ("joining", "ready", "excluded", "idle")

    @property
    def reachable(self) -> bool:
        """Whether it receives the pace and the updates, and may be sending bytes."""
        return self.present or (self.uploading and self.stream is not None)

    @property
    def upload_deadline_ns(self) -> int:
        """Time at which its agent is no longer expected to upload."""
        return min(self.last_sign_ns, self.ended_ns + LAST_UPLOAD_NS) + UPLOADER_WAIT_NS

    @property
    def ready(self) -> bool:
        return self.state == "ready"

    @property
    def training(self) -> bool:
        """Whether it is ready, or would be if it were not excluded."""
        return self.state in ("ready", "excluded")

    @property
    def founder(self) -> bool:
        """Whether it joined before the first slot, and so may become the lead, which sets the run's batch."""
        return self.first_slot == 0

    @property
    def batch_tokens(self) -> float:
        """Mean tokens per step; 0 before the first step."""
        received = self.account.received
        return received.tokens / received.steps if received.steps else 0.0

    @property
    def recent_step_ns(self) -> float:
        """Mean of its recent step times, except the longest, which may include a pause; 0 while unknown."""
        steps_ns = sorted(self.recent_steps_ns)
        return max(1.0, fmean(steps_ns[:-1] or steps_ns)) if steps_ns else 0.0

    @property
    def passes_per_ns(self) -> float:
        """Recent speed in passes over the data; 0 while it is unknown."""
        return self.passes / self.reported_steps / step_ns if (step_ns := self.recent_step_ns) else 0.0

    @property
    def tokens_per_ns(self) -> float:
        """Long-term throughput; 0 before its steps are timed."""
        return self.batch_tokens / max(1.0, self.mean_step_ns.get()) if self.mean_step_ns.count else 0.0

    @property
    def unmerged_ns(self) -> float:
        """Time that it took to train its unmerged work, averaged over fragments; 0 before its steps are timed."""
        tokens = fmean(map(self.account.unsettled, range(len(self.account.merged))))
        return tokens / self.tokens_per_ns if self.tokens_per_ns else 0.0

    def rounds_since_merge(self, slot: int, config: RunConfig) -> float:
        """Return the rounds since it was merged into this slot's fragment, or since `first_slot`; at least 1."""
        since, _ = self.last_work.get(config.fragment_of(slot), (self.first_slot, None))
        return max(1.0, (slot - since) / config.fragments)

    def timed(self, step_ns: float) -> None:
        """Record the mean step time of one report."""
        self.step_ns.add_steady(step_ns)
        count = self.mean_step_ns.count
        # The second report replaces the first, which includes compilation and warm-up.
        self.mean_step_ns.rate = 1 / min(max(1, count), MEAN_REPORTS)
        self.mean_step_ns.add_steady(step_ns)
        if count:
            self.recent_steps_ns.append(step_ns)


class Roster:
    """All sessions. At most one per name has not ended."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._config: RunConfig = ctx.config
        self._current: dict[str, Member] = {}
        self._ordered: list[Member] = []
        self._by_stream: dict[int, Member] = {}
        self._settling: dict[SessionId, Member] = {}
        self._newest: OrderedDict[str, int] = OrderedDict()
        self._ended: dict[str, ReasonCode] = {}
        """How the newest session of a name ended, if it has."""
        self._granted = 0
        self._ready: list[Member] | None = None
        """Cached result of `ready`; None after any state has changed."""
        self._soonest_ns: int | None = None
        """Earliest time at which a member can be silent or stalled. With many learners, most events come before it."""
        self.term = 0
        self.ended_tokens = 0.0
        """Tokens of ended sessions that count toward a token budget."""

    # ------------------------------------------------------------ look-ups

    def __iter__(self) -> Iterator[Member]:
        """Iterate over the current sessions in id order, without ended ones."""
        return iter(self._ordered)

    def __len__(self) -> int:
        return len(self._ordered)

    def _order(self) -> None:
        """Build a new list, so that a loop over the old one may end sessions."""
        self._ordered = sorted(self._current.values(), key=lambda m: m.session)
        self._ready = None

    def present(self) -> list[Member]:
        """Return connected members in id order."""
        return [m for m in self._ordered if m.present]

    def reachable(self) -> list[Member]:
        """Return connected members and connected uploaders, in id order."""
        return [m for m in self.with_open() if m.reachable]

    def uploaders(self) -> list[Member]:
        """Return the ended sessions whose agents may still upload."""
        return [m for m in self._settling.values() if m.uploading]

    def overdue_uploaders(self) -> list[Member]:
        """Return the uploaders that are no longer expected."""
        return [m for m in self.uploaders() if self._ctx.now_ns >= m.upload_deadline_ns]

    def within_timeout(self, member: Member) -> bool:
        """Return whether it is connected, or its stream closed and it may still return within the liveness timeout."""
        alive_until_ns = member.last_sign_ns + self._config.liveness_timeout_ns
        return member.present or (member.state == "away" and self._ctx.now_ns < alive_until_ns)

    def returning(self) -> list[Member]:
        """Return members that are connected or not timed out yet: a broken connection is not a dead learner."""
        return [m for m in self._ordered if self.within_timeout(m)]

    def ready(self) -> list[Member]:
        """Return the members that count toward the quorum and that slots wait for."""
        if self._ready is None:
            self._ready = [m for m in self._ordered if m.ready]
        return self._ready

    def with_open(self) -> list[Member]:
        """Return all members that may have open contributions, ended sessions included, in id order."""
        if not self._settling:
            return self._ordered
        return sorted([*self._current.values(), *self._settling.values()], key=lambda m: m.session)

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
        """Stop expecting a learner back, if this is its newest session, and that has ended without an error."""
        is_newest = self.newest_generation(session.name) == session.generation
        if is_newest and self._ended.get(session.name) is ReasonCode.STOPPING:
            self._ended[session.name] = ReasonCode.LEFT

    def longest_away(self) -> Member:
        """Return the disconnected member with the oldest sign of life."""
        return min((m for m in self if not m.present), key=lambda m: (m.last_sign_ns, m.session))

    def kth_step_ns(self, k: int) -> float | None:
        """Return the time that the k-th fastest ready learner needs for a step of the run, if any is timed."""
        steps = sorted(m.step_ns.value * m.stride for m in self.ready() if m.step_ns.value is not None)
        return steps[min(k, len(steps)) - 1] if steps else None

    def behind(self) -> int:
        """Return the number of ready learners that are slower than the fastest, or not timed yet."""
        ready = self.ready()
        steps = [m.mean_step_ns.value * m.stride for m in ready if m.mean_step_ns.value is not None]
        slowest_ns = KEEPING_UP * min(steps, default=0.0)
        return len(ready) - sum(step_ns <= slowest_ns for step_ns in steps)

    def token_worth(self, member: Member) -> float:
        """Return the factor applied to a member's tokens in weights and budget; below 1 for an implausible batch."""
        return token_worth(member.batch_tokens, self._ctx.batch_tokens)

    def throughput(self, member: Member) -> float:
        """Return a member's tokens per ns, in the run's unit."""
        return self.token_worth(member) * member.tokens_per_ns

    def budget_tokens(self, member: Member) -> float:
        """Return a member's merged and overwritten tokens as a budget counts them, averaged over fragments."""
        settled = sum(member.account.merged) + member.account.counted_overwritten
        return self.token_worth(member) * settled / self._config.fragments

    # ------------------------------------------------------------ session cycle

    def grant(self, name: str, stream: int, slot: int, clock: int) -> Member:
        """Start a session under a free name. Its generation, term * 2^32 + n, is unique across syncers (R13)."""
        assert name not in self._current
        self._stop_expecting(name)
        self._granted += 1
        session = SessionId(name, (self.term << GENERATION_SHIFT) + self._granted)
        now_ns = self._ctx.now_ns
        member = Member(
            session,
            stream,
            SessionAccount.empty(self._config.fragments),
            Average(self._config.average_rate),
            Average(self._config.average_rate),
            last_sign_ns=now_ns,
            last_advance_ns=now_ns,
            granted_ns=now_ns,
            clock=clock,
            first_slot=slot,
        )
        self._current[name] = member
        self._newest[name] = session.generation
        self._newest.move_to_end(name)
        if len(self._newest) > NAMES_MAX:
            self._ended.pop(self._newest.popitem(last=False)[0], None)
        self._order()
        self._by_stream[stream] = member
        self._watch(member)
        return member

    def _stop_expecting(self, name: str) -> None:
        """Record that a learner is back. The next job of a chain may have a new name, because it is on another host."""
        jobs = [other for other, reason in self._ended.items() if reason is ReasonCode.JOB_ENDED]
        if name not in self._newest and jobs:
            name = jobs[0]
        self._ended.pop(name, None)

    def restore(
        self, previous: KnownSession, merged: Mapping[int, MergedWork], outcomes: dict[int, Outcome], slot: int
    ) -> None:
        """Restore a session from before the syncer's restart. It must return within the liveness timeout.

        Both mappings are keyed by fragment. merged: the newest merged work. outcomes: the newest unmerged work.
        """
        zeros = (0,) * self._config.fragments
        excluded = self._ctx.fleet.excluded
        received = Counters(*previous.computed, zeros, zeros, self._ctx.data.seen(previous.session))
        seqs = {fragment: work.seq for fragment, work in merged.items()}
        newest = {fragment: max(outcomes[fragment].seq, seqs.get(fragment, 0)) for fragment in outcomes}
        member = Member(
            previous.session,
            None,
            SessionAccount(received, list(previous.merged or zeros), excluded=previous.session.name in excluded),
            Average(self._config.average_rate),
            Average(self._config.average_rate),
            last_sign_ns=self._ctx.now_ns,
            last_advance_ns=self._ctx.now_ns,
            granted_ns=self._ctx.now_ns,
            state=previous.state,
            adopted=previous.adopted,
            steps_seen=previous.reported_steps,
            reported_steps=previous.reported_steps,
            passes=previous.passes,
            clock=previous.clock,
            first_slot=slot,
            last_work={fragment: (work.slot, None) for fragment, work in merged.items()},
            newest_seq=seqs | newest,
            last_outcome=outcomes,
        )
        self._newest[previous.session.name] = max(
            previous.session.generation, self._newest.get(previous.session.name, 0)
        )
        if previous.state == "ended":
            self._settling[member.session] = member
            member.end_reason = previous.reason
            member.uploading = previous.reason.code in HANDOVERS
            member.ended_ns = self._ctx.now_ns
            self.close_ledger(member)
            return
        self._current[previous.session.name] = member
        self._order()
        self._watch(member)

    def expects_returns(self) -> bool:
        """Return whether a member that was ready before the syncer's restart may still return in time."""
        return any(member.stream is None for member in self.ready())

    def attach(self, member: Member, stream: int) -> None:
        """Continue a session on a new stream."""
        if member.stream is not None:
            self._by_stream.pop(member.stream, None)
        member.stream = stream
        self._by_stream[stream] = member
        self.record_sign(member)

    def detach(self, stream: int) -> Member | None:
        """Remove a closed stream; return the member that used it, unless that has a newer one."""
        member = self._by_stream.pop(stream, None)
        if member is None:
            return None
        member.stream = None
        if member.present:
            self.move(member, "closed", Reason(ReasonCode.DISCONNECTED))
        return member

    def end(self, member: Member, reason: Reason, *, uploading: bool = False) -> None:
        """End a session. Its complete contributions stay, and its ledger closes when the last one has an outcome.

        uploading: keep the stream open until the next call, so that the agent can upload the learner's last work (R41).
        """
        if member.state != "ended":
            self.move(member, "gone", reason)
            del self._current[member.session.name]
            self._ended[member.session.name] = reason.code
            self._order()
            self._settling[member.session] = member
            member.end_reason = reason
            member.ended_ns = self._ctx.now_ns
        member.uploading = uploading
        if member.stream is not None and not uploading:
            self._by_stream.pop(member.stream, None)
            member.stream = None
        self.close_ledger(member)

    def close_ledger(self, member: Member) -> None:
        """Record the final token counts of an ended session once it has no open contributions."""
        if member.open or member.uploading or member.state != "ended" or member.ledger_closed:
            return
        member.ledger_closed = True
        self._settling.pop(member.session, None)
        warn_of_unmerged_work(self._ctx, member)
        received = member.account.received
        timings = member.timings
        self._ctx.write_rows(member.session, received.rows)
        budget_tokens = self.budget_tokens(member)
        self.ended_tokens += budget_tokens
        self._ctx.write(
            SessionEndLine(
                self._ctx.now_ns,
                member.session,
                member.end_reason,
                received.steps,
                received.tokens,
                received.loss_sum,
                tuple(member.account.merged),
                member.account.overwritten_at_end(),
                member.account.lost_at_end(),
                timings.blocked_ns,
                timings.step_ns,
                timings.step_ns_max,
                timings.gap_ns_max,
                budget_tokens,
            )
        )

    def move(self, member: Member, cause: str, reason: Reason) -> None:
        """Make one transition and record it on the tape."""
        before = member.state
        member.state = MEMBER.move(before, cause)
        self._ready = None
        self._ctx.write(MemberLine(self._ctx.now_ns, member.session, before, member.state, reason))
        self.follow_exclusion(member)

    def is_excluded(self, member: Member) -> bool:
        """Return whether its work is refused. An exclusion belongs to the name, so a restart does not end it."""
        return member.session.name in self._ctx.fleet.excluded

    def follow_exclusion(self, member: Member) -> None:
        """Move a member between ready and excluded if its name has entered or left the run's list."""
        member.account.excluded = self.is_excluded(member)
        if member.state == "ready" and self.is_excluded(member):
            self.move(member, "disagreed", Reason(ReasonCode.DISAGREES))
        elif member.state == "excluded" and not self.is_excluded(member):
            self.move(member, "readmitted", Reason(ReasonCode.READMITTED))

    # ------------------------------------------------------------ liveness

    def record_sign(self, member: Member) -> None:
        """Record a sign of life; a member that was away is back."""
        member.last_sign_ns = self._ctx.now_ns
        if member.state == "away" and member.stream is not None:
            cause = "returned" if member.adopted else "returned early"
            member.catching_up = True
            member.returned_ns = self._ctx.now_ns
            self.move(member, cause, Reason(ReasonCode.BACK))
            self._watch(member)

    def advance(self, member: Member, steps: int, waiting: bool) -> None:
        """Record the steps from a heartbeat, report or announcement."""
        member.waiting = waiting
        if steps > member.steps_seen or waiting:
            member.steps_seen = max(member.steps_seen, steps)
            member.last_advance_ns = self._ctx.now_ns
            if member.state == "idle":
                self.move(member, "stepped", Reason(ReasonCode.WAITING if waiting else ReasonCode.STEPPING))
        self._watch(member)

    def time_report(self, member: Member, sent_ns: int) -> None:
        """Record when a report was sent. If it was held up, more are queued behind it."""
        now_ns = self._ctx.now_ns
        held_ns = (now_ns - member.echo_at_ns) - (sent_ns - member.echo_ns)
        if member.echo_ns and sent_ns and held_ns > self._config.heartbeat_interval_ns:
            member.catching_up = True
            member.returned_ns = now_ns
        member.echo_ns = sent_ns
        member.echo_at_ns = now_ns

    def reported(self, member: Member, steps: int) -> int:
        """Record a report of cumulative steps; update the average step time and return the number of new steps."""
        new = steps - member.reported_steps
        now_ns = self._ctx.now_ns
        if new > 0 and member.reported_at_ns is not None and not member.catching_up:
            member.timed((now_ns - member.reported_at_ns) / new)
        member.reported_steps = steps
        member.reported_at_ns = now_ns
        self.adopt(member)
        self._watch(member)
        return new

    def adopt(self, member: Member) -> None:
        """Record that a member has loaded its first parameters, as any report or announcement proves."""
        if member.adopted:
            return
        member.adopted = True
        member.last_advance_ns = self._ctx.now_ns
        if member.state == "joining":
            self.move(member, "reported", Reason(ReasonCode.FIRST_PARAMETERS))

    def idle_after_ns(self, member: Member) -> int:
        """Return the time without a step after which a member is idle.

        It is 4 of its own steps, but at least the liveness timeout, because on a busy machine a short pause does not
        mean that it hangs.
        """
        return max(int(IDLE_STEPS * member.step_ns.get()), self._config.liveness_timeout_ns)

    def clock_jumped(self, gap_ns: int) -> None:
        """Extend all liveness timeouts after the syncer was suspended."""
        for member in self:
            member.last_sign_ns += gap_ns
            member.last_advance_ns += gap_ns
            member.catching_up = True
            member.returned_ns = self._ctx.now_ns
        for member in self.uploaders():
            member.last_sign_ns += gap_ns
        for member in self.with_open():
            for contribution in member.open.values():
                contribution.progress_at_ns += gap_ns

    def _deadline_ns(self, member: Member) -> int:
        """Return when it becomes silent or stalled if nothing more arrives from it."""
        deadline_ns = member.last_sign_ns + self._config.liveness_timeout_ns
        if member.training and not member.waiting:
            return min(deadline_ns, member.last_advance_ns + self.idle_after_ns(member))
        return deadline_ns

    def _watch(self, member: Member) -> None:
        """Lower `_soonest_ns` if this member's deadline comes earlier."""
        deadline_ns = self._deadline_ns(member)
        if self._soonest_ns is None or deadline_ns < self._soonest_ns:
            self._soonest_ns = deadline_ns

    def expire(self) -> None:
        """Move members that are silent or stalled."""
        now_ns = self._ctx.now_ns
        if self._soonest_ns is None or now_ns < self._soonest_ns:
            return
        for member in self._ordered:
            if not member.present or now_ns < self._deadline_ns(member):
                continue
            if now_ns >= member.last_sign_ns + self._config.liveness_timeout_ns:
                timeout_s = self._config.liveness_timeout_ns / 1e9
                self.move(member, "silent", Reason(ReasonCode.SILENT, f"{timeout_s:.1f} s"))
            else:
                limit_ns = self.idle_after_ns(member)
                self.move(member, "stalled", Reason(ReasonCode.STALLED, f"for {limit_ns / 1e9:.1f} s"))
        deadlines = (self._deadline_ns(member) for member in self._ordered)
        self._soonest_ns = min((each for each in deadlines if each > now_ns), default=None)

    def next_deadline_ns(self) -> int | None:
        """Return the earliest time at which `expire` may have something to do, or an uploader is overdue."""
        deadlines = [m.upload_deadline_ns for m in self.uploaders()]
        return min(deadlines + ([] if self._soonest_ns is None else [self._soonest_ns]), default=None)


def _refused(count: int) -> str:
    return f"; {count} of its contributions {'was' if count == 1 else 'were'} refused" if count else ""


def warn_of_unmerged_work(ctx: Context, member: Member) -> None:
    """Notify if a noticeable share of an ended session's work is not merged, weighted by fragment size."""
    received = member.account.received
    sizes = ctx.layout.fragment_sizes
    lost = sum(size * missing for size, missing in zip(sizes, member.account.lost_at_end(), strict=True))
    whole = received.tokens * sum(sizes)
    if lost > LOST_SHARE_MIN * whole:
        why = f"; it was excluded, because {ReasonCode.DISAGREES.sentence}" if member.account.excluded else ""
        ctx.notice(
            f"learner {member.session.name} ended ({member.end_reason}) with {100 * lost / whole:.1f}% of its work not "
            f"merged: {lost / sum(sizes):,.0f} of {received.tokens:,} tokens are lost{why or _refused(member.refusals)}"
        )
