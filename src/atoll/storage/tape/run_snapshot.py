"""The state of a run, folded from its tape: a restarted syncer begins with it.

`feed` it every line that is safe on disk. The head of each tape file repeats the state, so that nobody has to read
earlier files. Its size depends on the number of learners and fragments, not on the number of slots.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from atoll.common.limits import COUNT_MAX
from atoll.protocol.messages import ContributionId, SessionId
from atoll.protocol.reasons import NO_REASON, Reason
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import (
    NORM_HISTORY,
    NOTHING,
    Adoption,
    ClosedLine,
    Computed,
    FleetLine,
    GrantLine,
    HeadLine,
    KnownSession,
    MemberLine,
    OutcomeLine,
    PhaseLine,
    QuorumLine,
    Record,
    RecoveredLine,
    ReopenedLine,
    ReportLine,
    RunState,
    SeenNorms,
    SessionEndLine,
    SettingsLine,
    SlotLine,
    StopLine,
    TrafficLine,
    step_norm,
)

INITIAL = RunState()
"""State of a run without any line."""


@dataclass(slots=True)
class _Session:
    """A session that is online, or whose token counts are not final."""

    state: str = "joining"
    reason: Reason = NO_REASON
    adopted: bool = False
    reported_steps: int = 0
    passes: float = 0.0
    computed: Computed = NOTHING
    merged: dict[int, int] = field(default_factory=dict)
    """Merged tokens by fragment."""
    outcomes: dict[int, OutcomeLine] = field(default_factory=dict)
    """Newest contribution that was not merged, by fragment."""
    clock: int = 0


class RunSnapshot:
    """Folds the lines of a tape into the state of the run."""

    def __init__(self, steps_max: int = COUNT_MAX) -> None:
        """steps_max: longer contributions, as after an outage, are atypical and stay out of the norm history."""
        self._steps_max = steps_max
        self.committed = Committed()
        self._phase = INITIAL.phase
        self._reached = 0
        self._last = -1
        self._unsettled: dict[int, int] = {}
        """Time at which each unsettled slot began."""
        self._settled: dict[int, int] = {}
        self._sessions: dict[SessionId, _Session] = {}
        self._norms: dict[int, deque[float]] = {}
        self._usual: dict[int, float] = {}
        self._changes: dict[str, int | float] = {}
        self._data = DataLedger()
        self._traffic = INITIAL.traffic
        self._fleet = INITIAL.fleet
        self._progress = 0.0
        self._ended_tokens = 0.0
        self._epochs = 0.0
        self._steps = 0
        self._rollbacks = 0
        self._adoption: Adoption | None = None

    def feed(self, record: Record) -> None:
        """Process one record; most kinds change little."""
        self.committed.feed(record)
        self._data.feed(record)
        match record:
            case HeadLine():
                self._begin(record.standing or INITIAL)
            case GrantLine():
                self._sessions[record.session] = _Session(clock=self._steps)
            case MemberLine():
                session = self._session(record.session)
                session.state = record.state
                session.reason = record.reason
                session.adopted |= record.state == "ready"
            case ReportLine():
                session = self._session(record.session)
                session.reported_steps = record.steps
                session.adopted = True
                session.clock = record.clock
                session.passes = record.passes
                self._epochs = record.epochs
                session.computed = max(session.computed, Computed(record.steps, record.tokens, record.loss_sum))
            case QuorumLine() | ClosedLine():
                self._reached = max(self._reached, record.slot)
                self._unsettled.setdefault(record.slot, record.now_ns)
                if isinstance(record, QuorumLine):
                    self._feed_quorum(record)
            case FleetLine():
                self._fleet = record
            case TrafficLine():
                self._traffic = record
            case SlotLine():
                self._feed_slot(record)
            case OutcomeLine():
                self._feed_outcome(record.id, record)
            case RecoveredLine():
                for outcome in record.returned:
                    self._session(outcome.id.session).merged[record.fragment] -= outcome.c_tokens
                    self._feed_outcome(outcome.id, outcome)
            case PhaseLine():
                self._phase = record.phase
                self._last = record.slot if record.phase == "draining" else self._last
            case StopLine():
                self._last = record.slot
            case SettingsLine():
                self._changes |= {} if record.refused else dict(record.changes)
                if record.progress is not None:
                    self._progress = record.progress
                    self._last = -1
            case ReopenedLine():
                self._reopen(record)
            case SessionEndLine():
                self._sessions.pop(record.session, None)
                self._ended_tokens += record.budget_tokens

    def _feed_quorum(self, record: QuorumLine) -> None:
        self._progress = record.progress
        self._steps = record.steps
        self._last = record.slot if record.progress >= 1 else self._last
        for session in self._sessions.values():
            session.clock = min(session.clock, record.steps) if session.state == "ready" else 0

    def _reopen(self, record: ReopenedLine) -> None:
        self._phase = record.phase
        self._last = record.slot if record.progress >= 1 else -1
        self._progress = record.progress
        self._epochs = record.epochs
        self._ended_tokens = record.ended_tokens
        self._data = DataLedger(record.data)
        self._rollbacks = record.rollbacks
        self._adoption = None

    def _session(self, session: SessionId) -> _Session:
        return self._sessions.setdefault(session, _Session())

    def _feed_outcome(self, key: ContributionId, record: OutcomeLine) -> None:
        session = self._sessions.get(key.session)
        if session is not None:
            session.outcomes[key.fragment] = record

    def _feed_slot(self, record: SlotLine) -> None:
        fragment = record.fragment
        self._reached = max(self._reached, record.slot)
        self._unsettled.pop(record.slot, None)
        self._settled[fragment] = max(self._settled.get(fragment, 0), record.slot)
        self._usual[fragment] = max(self._usual.get(fragment, 0.0), record.usual_norm)
        if record.adopted is not None:
            self._adoption = Adoption(record.slot, record.adopted)
        for merged in record.merged:
            session = self._session(merged.id.session)
            session.merged[fragment] = session.merged.get(fragment, 0) + merged.c_tokens
            session.computed = max(session.computed, merged.computed)
            seen = self._norms.setdefault(fragment, deque(maxlen=NORM_HISTORY))
            if merged.c_steps <= self._steps_max * (self._traffic.stretch if self._traffic else 1):
                seen.append(step_norm(merged.norm, merged.c_steps, self._steps_max))

    # ------------------------------------------------------------ the head of a tape file

    def _begin(self, found: RunState) -> None:
        self._phase = found.phase
        self._reached = found.reached
        self._last = found.last
        self._unsettled = dict.fromkeys(found.unsettled, 0)
        self._settled = dict(enumerate(found.settled))
        self._norms = {i: deque(row.norms, maxlen=NORM_HISTORY) for i, row in enumerate(found.seen)}
        self._usual = {i: row.usual_most for i, row in enumerate(found.seen)}
        self._changes = dict(found.changes)
        self._data = DataLedger(found.data)
        self._traffic = found.traffic
        self._fleet = found.fleet
        self._progress = found.progress
        self._ended_tokens = found.ended_tokens
        self._epochs = found.epochs
        self._steps = found.steps
        self._rollbacks = found.rollbacks
        self._adoption = found.adoption
        self._sessions = {
            row.session: _Session(
                row.state,
                row.reason,
                row.adopted,
                row.reported_steps,
                row.passes,
                row.computed,
                dict(enumerate(row.merged)),
                {line.id.fragment: line for line in row.outcomes},
                row.clock,
            )
            for row in found.sessions
        }

    def record(self) -> RunState:
        """Return the whole state. Rows per fragment are empty before version 0."""
        fragments = range(len(self.committed.model()))
        sessions = tuple(
            KnownSession(
                session,
                found.state,
                found.reason,
                found.adopted,
                found.reported_steps,
                found.computed,
                tuple(found.merged.get(fragment, 0) for fragment in fragments),
                tuple(line for _, line in sorted(found.outcomes.items())),
                found.passes,
                found.clock,
            )
            for session, found in sorted(self._sessions.items())
        )
        return RunState(
            self._phase,
            self._reached,
            self._last,
            tuple(sorted(self._unsettled)),
            tuple(self._settled.get(fragment, 0) for fragment in fragments),
            sessions,
            tuple(SeenNorms(tuple(self._norms.get(i, ())), self._usual.get(i, 0.0)) for i in fragments),
            tuple(sorted(self._changes.items())),
            self._data.state(),
            self._fleet,
            self._progress,
            self._ended_tokens,
            self._traffic,
            self._epochs,
            self._steps,
            self._rollbacks,
            self._adoption,
        )
