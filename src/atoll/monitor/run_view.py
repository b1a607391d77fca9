"""The read model of a run, updated with every line of the tape.

Stores sums and a history (monitor.history) instead of lines: memory grows with sessions and slots, not with reports.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple, get_args

import msgspec

from atoll.common.units import format_quantity
from atoll.monitor.counters import IntervalUnion, MergeTimes, Participation, RecentLoss, SessionView, Settled
from atoll.monitor.history import History
from atoll.protocol.config import RunConfig
from atoll.protocol.eval_faults import EvalFault
from atoll.protocol.messages import LOCAL_STATE, WASTED, SessionId, Version
from atoll.protocol.problems import Problem
from atoll.protocol.reasons import ReasonCode
from atoll.storage.logs.evaluations import EvalLine, EvalLog
from atoll.storage.tape.records import (
    NO_FLEET,
    CheckpointLine,
    ClosedLine,
    FleetLine,
    GrantLine,
    HeadLine,
    MemberLine,
    NoticeLine,
    OutcomeLine,
    PhaseLine,
    ProblemsLine,
    QuorumLine,
    Record,
    RecoveredLine,
    ReopenedLine,
    ReportLine,
    ResumedLine,
    RunLine,
    SeedLine,
    SessionEndLine,
    SettingsLine,
    ShardLine,
    SimilarityLine,
    SlotLine,
    StartLine,
    TrafficLine,
)
from atoll.tensors.bits import PLAIN

PAUSED = "paused"
BROKEN_OFF = "interrupted"
"""Phases of a run without a syncer that is not over."""
WASTED_MAX = 256
ENDED = ("over", PAUSED, BROKEN_OFF)
KINDS: dict[str, type] = {kind.__name__.lower(): kind for kind in get_args(Record)}
STEPPING_LIMIT = 4
"""Pauses longer than this many average steps, and than the liveness timeout, do not count as training."""


LIVE_SLOTS = 1024
"""Number of slots that a live view keeps; temporarily up to twice as many."""
LIVE_ROUNDS = 8
"""Smallest number of rounds that a live view keeps."""
LIVE_SESSIONS = 256
"""Number of ended sessions that a live view keeps."""


class Saved(NamedTuple):
    """The newest checkpoint. wait_ns: planned time from it to the next one."""

    now_ns: int
    slot: int
    wait_ns: int


@dataclass(kw_only=True, eq=False)
class RunView:
    """The read model. Feed it tape lines in order.

    live: keep only the newest sessions and a sample of the older slots, since the run may take weeks.
    all_sessions: keep all sessions even so, because the summary adds them up.
    """

    live: bool = False
    all_sessions: bool = False
    run: RunLine | None = None
    config: RunConfig | None = None
    run_id: str = ""
    evals: list[EvalLine] = field(default_factory=list)
    eval_fault: EvalFault | None = None
    has_standby: bool | None = None
    """These three are not on the tape, so whoever reads the run's store sets them. None: nobody has looked."""
    rollbacks: list[tuple[int, int]] = field(default_factory=list)
    """For each rollback, the newest slot before it, and the slot of its checkpoint."""
    mode: str = ""
    phase: str = "waiting"
    end_reason: str = ""
    _before_break: tuple[str, str] = ("waiting", "")
    stopped: bool = False
    """Whether the run was stopped before its last slot."""
    first_ns: int | None = None
    last_ns: int | None = None
    first_report_ns: int | None = None
    last_report_ns: int | None = None
    seeded: bool = False
    """Whether version 0 exists."""
    saved: Saved | None = None
    granted: set[SessionId] = field(default_factory=set)
    """Sessions that were admitted before version 0; most are not members yet."""
    start_ns: int | None = None
    drain_ns: int | None = None
    slots_last: int | None = None
    slots_closed: int = 0
    progress: float = 0.0
    """Progress at the newest quorum, from 0 to 1."""
    fleet: FleetLine = NO_FLEET
    traffic: TrafficLine | None = None
    run_steps: int = 0
    """The run's clock at the newest quorum."""
    weights: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    """Each learner's share of the weight, summed over all merges."""
    similarities: dict[str, SimilarityLine] = field(default_factory=dict)
    """Newest comparison of each learner with the other sites."""
    sessions: dict[SessionId, SessionView] = field(default_factory=dict)
    merges: MergeTimes = field(default_factory=MergeTimes)
    versions: dict[int, Version] = field(default_factory=dict)
    stepping: IntervalUnion = field(default_factory=IntervalUnion)
    recent: RecentLoss = field(default_factory=RecentLoss)
    history: History = field(default_factory=History)
    tokens: int = 0
    """Tokens computed by all sessions, from their newest reports."""
    loss_sum: float = 0.0
    loss_tokens: int = 0
    """Tokens whose loss is known. A script that never passes one reports 0."""
    steps: int = 0
    reached: int = 0
    """T: newest slot that reached its quorum."""
    participation: Participation = field(default_factory=Participation)
    by_fragment: dict[int, Participation] = field(default_factory=dict)
    by_learner: defaultdict[str, Participation] = field(default_factory=lambda: defaultdict(Participation))
    settled_slots: int = 0
    last_settled: Settled | None = None
    notices: int = 0
    syncer_restarts: int = 0
    wasted: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Notices about wasted work, each with its learners, until one of these is restarted."""
    problems: tuple[Problem, ...] = ()
    """The lasting problems that the syncer has published."""
    store_problem: Problem | None = None
    """A failure of the store, which only the syncer's own view can have."""
    local_state: str = ""
    """The newest note about tensors that the model file lacks."""
    silent_s: float = 0.0
    """Age of the tape's newest line when it was read."""
    outcomes: dict[str, int] = field(default_factory=lambda: {"missed": 0, "refused": 0})
    totals: Counter[tuple[str, str | int]] = field(default_factory=Counter)
    """Totals by (metric, learner or fragment). They include sessions that a live view has dropped."""
    merged_fragments: int = 0
    """Merged tokens so far, summed over fragments."""
    shards_away: dict[int, int] = field(default_factory=dict)
    """Offline shards, with the time (ns) at which they disconnected."""
    _closed: dict[int, tuple[ClosedLine, frozenset[str]]] = field(default_factory=dict)

    def feed(self, record: Record) -> None:
        """Process one line."""
        if isinstance(record, HeadLine):
            return
        if self.first_ns is None:
            self.first_ns = record.now_ns
        self.last_ns = record.now_ns
        match record:  # the most frequent cases come first
            case ReportLine():
                self._on_report(record)
            case SlotLine():
                self._on_slot(record)
            case ClosedLine():
                self._on_closed(record)
            case QuorumLine():
                self._on_quorum(record)
            case OutcomeLine():
                self._on_outcome(record)
            case SimilarityLine():
                self.similarities[record.session.name] = record
            case MemberLine():
                self._on_member(record)
            case NoticeLine():
                self._on_notice(record)
            case PhaseLine():
                self._on_phase(record)
            case SessionEndLine():
                self._on_session_end(record)
            case SettingsLine():
                self._on_settings(record)
            case ShardLine():
                self._on_shard(record)
            case GrantLine():
                self._on_grant(record)
            case RunLine():
                self._on_run(record)
            case SeedLine():
                self._on_seed(record)
            case FleetLine():
                self.fleet = record
            case TrafficLine():
                self.traffic = record
            case CheckpointLine():
                self._on_checkpoint(record)
            case RecoveredLine():
                self._on_recovered(record)
            case ResumedLine():
                self.syncer_restarts += 1
                self.problems = ()
            case ProblemsLine():
                self.problems = record.problems
            case StartLine():
                self._on_start(record)
            case ReopenedLine():
                self._on_reopened(record)

    def break_off(self, *, paused: bool = False) -> None:
        """Mark the run as paused or interrupted, unless it is over: no process writes its tape anymore."""
        if self.phase not in ENDED:
            self._before_break = self.phase, self.end_reason
        if self.phase != "over" and paused:
            self.phase = PAUSED
            self.end_reason = "to continue the run, repeat the command that started it, with --run RUN"
        elif self.phase != "over":
            self.phase = BROKEN_OFF
            self.end_reason = (
                "the syncer was killed, or its machine failed; `atoll export RUN --to DIR` saves the merged model, and "
                "the command that started it, with --run RUN, continues the run"
            )

    def carry_on(self) -> None:
        """Undo `break_off`, because a syncer has continued the run."""
        if self.phase in (PAUSED, BROKEN_OFF):
            self.phase, self.end_reason = self._before_break

    def read_evals(self, log: EvalLog) -> None:
        """Update the results and the fault of `atoll eval`. Raises OSError."""
        self.evals = log.read()
        self.eval_fault = log.fault

    # ------------------------------------------------------------ sums

    @property
    def evaluated(self) -> EvalLine | None:
        """Newest result of `atoll eval` that no rollback has undone, with its progress toward the present length."""
        line = next((each for each in reversed(self.evals) if not self._is_undone(each.slot)), None)
        if line is None or self.config is None or not any(line.length):
            return line
        length = self.config.length
        return msgspec.structs.replace(line, progress=line.length.rescaled(line.progress, length), length=length)

    def _is_undone(self, slot: int) -> bool:
        """Follow the model's ancestry backward, because a rollback can itself be undone."""
        newest = math.inf
        for before, checkpoint in reversed(self.rollbacks):
            if slot <= before < newest:
                newest = checkpoint
        return slot > newest

    @property
    def checkpoint_age_s(self) -> float | None:
        """Age of the newest checkpoint; None without one, or if the run has no syncer."""
        if self.saved is None or self.last_ns is None or self.phase in ENDED:
            return None
        return (self.last_ns - self.saved.now_ns) / 1e9 + self.silent_s

    @property
    def fragments(self) -> int:
        return len(self.run.fragment_sizes) if self.run is not None else 0

    @property
    def learners(self) -> int:
        """Number of learners seen so far, but at least the expected number."""
        expected = self.config.learners if self.config is not None else 0
        return max(expected, len({name for name, _ in self.sessions}))

    @property
    def batch_tokens(self) -> float:
        """Tokens in one step of the run; 0 while unknown."""
        return (self.config.batch_tokens if self.config is not None else 0) or self.fleet.batch_tokens

    @property
    def stretch(self) -> int:
        """Factor by which the syncer currently lengthens the interval for slow links."""
        return 1 if self.traffic is None else self.traffic.stretch

    @property
    def slots(self) -> int | None:
        """Number of slots of the whole run at the current interval; None unless steps set its length."""
        if self.config is None or not self.config.steps:
            return None
        left = round((1 - self.progress) * self.config.slots)
        return self.reached + max(min(1, left), left // self.stretch)

    @property
    def exchange(self) -> str:
        """The interval and the bits of updates in words, with their reasons."""
        if self.config is None:
            return ""
        line = self.traffic or TrafficLine(0, 0, self.config.update_bits[0])
        downloads = f"downloads in {self.config.payload}" if line.bits == PLAIN else f"{line.bits}-bit downloads"
        parts = (downloads, line.bits_reason), (f"interval {line.stretch * self.config.interval}", line.stretch_reason)
        rate = f", learning rate times {line.lr_factor:g}" * (line.lr_factor > 1)
        return ", ".join(f"{text} ({reason})" if reason else text for text, reason in parts) + rate

    @property
    def position(self) -> str:
        """The progress as `34% of 600 steps`, `34% of 2B tokens` or `34% of 6 epochs`."""
        if self.config is not None and self.config.tokens:
            return f"{int(100 * self.progress)}% of {format_quantity(self.config.tokens, 'count')} tokens"
        return f"{int(100 * self.progress)}% of {self.config.length if self.config else 'the run'}"

    def ready(self) -> list[str]:
        """Return the names of the ready learners."""
        return sorted(name for (name, _), session in self.sessions.items() if session.state == "ready")

    def unsettled(self) -> list[int]:
        """Return the regular slots that are closed but not merged yet."""
        return sorted(slot for slot in self._closed if self.regular(slot))

    def regular(self, slot: int) -> bool:
        """Whether a slot is regular; False for the final merges after the last slot."""
        return self.config is not None and slot >= 1 and (self.slots_last is None or slot <= self.slots_last)

    def _session(self, key: SessionId) -> SessionView:
        session = self.sessions.get(key)
        if session is None:
            session = self.sessions[key] = SessionView(self.fragments)
        return session

    def _forget(self) -> None:
        """Thin old slots out, and drop ended sessions."""
        most = max(LIVE_SLOTS, LIVE_ROUNDS * self.fragments)
        self.history.forget(most)
        self.recent.forget(most)
        self.stepping.forget(most)
        over = [key for key, session in self.sessions.items() if session.end is not None]
        for key in () if self.all_sessions else over[:-LIVE_SESSIONS]:
            del self.sessions[key]
        self.similarities = {name: line for name, line in self.similarities.items() if name in self.history.spans}

    # ------------------------------------------------------------ lines

    def _on_run(self, line: RunLine) -> None:
        self.run = line
        fields = RunConfig.__dataclass_fields__
        self.config = RunConfig.from_dict({k: v for k, v in line.settings.items() if k in fields})
        self.run_id = self.config.run_id
        self.mode = self.config.mode

    def _on_shard(self, line: ShardLine) -> None:
        self.shards_away.pop(line.shard, None)
        if not line.there:
            self.shards_away[line.shard] = line.now_ns

    def _on_settings(self, line: SettingsLine) -> None:
        if self.config is not None and not line.refused:
            self.config = RunConfig.from_dict({**self.config.to_dict(), **dict(line.changes)})
        self.progress = self.progress if line.progress is None else line.progress

    def _on_reopened(self, line: ReopenedLine) -> None:
        self.reached = self.slots_closed = line.slot
        self.phase = line.phase
        self.end_reason = ""
        self.stopped = False
        self.progress = line.progress
        self.drain_ns = self.slots_last = None
        self.versions |= {index: each.version for index, each in enumerate(line.fragments)}
        self.saved = self.saved and self.saved._replace(now_ns=line.now_ns, slot=line.slot)
        if line.checkpoint is not None:
            self.rollbacks.append((line.slot, line.checkpoint))

    def _on_member(self, line: MemberLine) -> None:
        session = self._session(line.session)
        if line.state == "ready" and session.state == "joining":
            session.ready_since = self.slots_closed
        session.state = line.state
        self.history.state(line)

    def _on_seed(self, line: SeedLine) -> None:
        self.seeded = True
        self.granted.clear()
        self._on_checkpoint(line)

    def _on_checkpoint(self, line: CheckpointLine | SeedLine) -> None:
        if line.checkpoint is not None:
            self.saved = Saved(line.checkpoint.now_ns, line.checkpoint.slot, line.wait_ns)

    def _on_recovered(self, line: RecoveredLine) -> None:
        if line.undone_merges:
            self.versions[line.fragment] = line.continues.version
        for outcome in line.returned:
            self._session(outcome.id.session).merged[line.fragment] -= outcome.c_tokens
            self.merged_fragments -= outcome.c_tokens
            self._on_outcome(outcome)

    def _on_grant(self, line: GrantLine) -> None:
        self.wasted = {text: names for text, names in self.wasted.items() if line.session.name not in names}
        if not self.seeded:
            self.granted.add(line.session)

    def _on_start(self, line: StartLine) -> None:
        self.start_ns = line.now_ns

    def _on_report(self, line: ReportLine) -> None:
        session = self._session(line.session)
        if self.first_report_ns is None:
            self.first_report_ns = line.now_ns
        self.last_report_ns = line.now_ns
        self._count_stepping(session, line)
        self._receive(session, line)
        session.clock = line.clock

    def _count_stepping(self, session: SessionView, line: ReportLine) -> None:
        new = line.steps - session.steps
        since_ns = session.stepped_ns
        if new > 0 or since_ns is None:
            session.stepped_ns = line.now_ns
        if new <= 0 or since_ns is None:
            return
        span_ns = line.now_ns - since_ns
        session.pace(span_ns, new, line.tokens - session.tokens)
        if session.stepping_steps:
            timeout_ns = self.config.liveness_timeout_ns if self.config is not None else 0
            limit_ns = STEPPING_LIMIT * new * session.stepping_ns // session.stepping_steps
            span_ns = min(span_ns, max(timeout_ns, limit_ns))
        session.stepping_ns += span_ns
        session.stepping_steps += new
        self.stepping.add(line.now_ns - span_ns, line.now_ns)

    def _receive(self, session: SessionView, line: ReportLine | SessionEndLine) -> None:
        name = line.session.name
        steps = line.steps - session.steps
        tokens = line.tokens - session.tokens
        loss_sum = line.loss_sum - session.loss_sum
        self.history.curves[name].add(line.now_ns, tokens, loss_sum)
        # The loss of an excluded learner says nothing about the model, and would make a good run look diverged.
        known, loss_sum = (tokens, loss_sum) if line.loss_sum and name not in self.fleet.excluded else (0, 0.0)
        self.recent.add(known, loss_sum)
        self.steps += steps
        self.tokens += tokens
        self.totals["steps", name] += steps
        self.totals["tokens", name] += tokens
        self.loss_sum += loss_sum
        self.loss_tokens += known
        session.steps = line.steps
        session.tokens = line.tokens
        session.loss_sum = line.loss_sum

    def _on_session_end(self, line: SessionEndLine) -> None:
        session = self._session(line.session)
        self._receive(session, line)
        session.end = line

    def _on_quorum(self, line: QuorumLine) -> None:
        assert self.config is not None
        self.reached = line.slot
        self.progress = line.progress
        self.run_steps = line.steps
        self.history.quorum(line, self.config.fragment_of(line.slot))
        if self.loss_tokens:
            self.history.loss(line.now_ns, self.tokens, self.loss_sum)

    def _on_closed(self, line: ClosedLine) -> None:
        self.history.closed(line)
        self._closed[line.slot] = (line, frozenset(self.ready()))
        if self.regular(line.slot):
            self.slots_closed = max(self.slots_closed, line.slot)

    def _on_slot(self, line: SlotLine) -> None:
        self.history.settled(line)
        if line.merged:
            self.versions[line.fragment] = line.version
            self.totals["merges", line.fragment] += 1
            self.totals["bytes", "received"] += self.history.slots[line.slot].received_bytes
            self.totals["bytes", "sent"] += self.history.slots[line.slot].sent_bytes
            if self.regular(line.slot):
                self.merges.add(line.now_ns)
        weight = sum(merge.weight for merge in line.merged)
        for merge in line.merged:
            name = merge.id.session.name
            self.weights[name] += line.scale * merge.weight / weight
            self.totals["merged contributions", name] += 1
            self.totals["merged steps", name] += merge.c_steps
            self._session(merge.id.session).count_merged(line.slot, line.fragment, merge.c_tokens)
            self.merged_fragments += merge.c_tokens
        self._settle(line, {merge.id.session.name for merge in line.merged})

    def _settle(self, line: SlotLine, names: set[str]) -> None:
        closed, ready = self._closed.pop(line.slot, (None, frozenset[str]()))
        if closed is None or not self.regular(line.slot):
            return
        share = min(1.0, len(names) / closed.ready) if closed.ready else None
        if share is not None:
            self.participation.add(share)
            self.by_fragment.setdefault(line.fragment, Participation()).add(share)
        for name in ready.union(names):
            self.by_learner[name].add(name in names)
        self.settled_slots += 1
        if self.live and self.settled_slots % LIVE_SLOTS == 0:
            self._forget()
        sync_ns = line.now_ns - closed.now_ns
        self.last_settled = Settled(
            line.slot, line.fragment, closed.ready, len(names), share, closed.waited_ns, sync_ns
        )

    def _on_phase(self, line: PhaseLine) -> None:
        self.phase = line.phase
        self.end_reason = str(line.reason)
        self.stopped |= line.reason.code == ReasonCode.STOPPED
        if line.phase == "draining":
            self.drain_ns = line.now_ns
            self.slots_last = line.slot

    def _on_outcome(self, line: OutcomeLine) -> None:
        self.history.missed(line)
        if line.id.session.name not in self.fleet.excluded:  # the exclusion is a finding of its own
            self._session(line.id.session).outcome(line.outcome, line.id.fragment, line.c_tokens, line.reason)
        self.outcomes[line.outcome] = self.outcomes.get(line.outcome, 0) + 1
        self.totals[line.outcome, line.id.session.name] += 1

    def _on_notice(self, line: NoticeLine) -> None:
        self.notices += 1
        if line.about == WASTED:
            self.wasted[line.text] = line.learners
            if len(self.wasted) > WASTED_MAX:
                del self.wasted[next(iter(self.wasted))]
        self.local_state = line.text.partition(": ")[2] if line.about == LOCAL_STATE else self.local_state
        self.history.notice(line)
