"""The state of a run, folded from its tape: a restarted syncer begins with it.

`feed` it every line that is safe on disk. The head of each tape file repeats the state, so that nobody has to read
earlier files. Its size depends on the number of learners and fragments, not on the number of slots.
"""

from collections import deque
from dataclasses import dataclass, field

from atoll.common.limits import COUNT_MAX
from atoll.protocol.config import Length
from atoll.protocol.messages import SessionId
from atoll.protocol.problems import INHERITED_KINDS
from atoll.protocol.reasons import NO_REASON, Reason
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import (
    NORM_HISTORY,
    NOTHING,
    Adoption,
    Computed,
    GrantLine,
    HeadLine,
    KnownSession,
    MemberLine,
    OutcomeLine,
    ProblemsLine,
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
    StageLine,
    step_norm,
)
from atoll.storage.tape.states import MemberState
from atoll.storage.tape.timeline import Timeline

INITIAL = RunState()
"""State of a run without any line."""


@dataclass(slots=True)
class _Session:
    """A session that is online, or whose token counts are not final."""

    state: str = MemberState.JOINING
    reason: Reason = NO_REASON
    has_model: bool = False
    reported_steps: int = 0
    passes: float = 0.0
    computed: Computed = NOTHING
    merged: dict[int, int] = field(default_factory=dict)
    """Merged tokens by fragment."""
    outcomes: dict[int, OutcomeLine] = field(default_factory=dict)
    """Newest contribution that was not merged, by fragment."""
    clock: int = 0

    @classmethod
    def from_stored(cls, stored: KnownSession) -> _Session:
        return cls(
            state=stored.state,
            reason=stored.reason,
            has_model=stored.adopted,
            reported_steps=stored.reported_steps,
            passes=stored.passes,
            computed=stored.computed,
            merged=dict(enumerate(stored.merged)),
            outcomes={line.id.fragment: line for line in stored.outcomes},
            clock=stored.clock,
        )

    def stored(self, session: SessionId, fragments: range) -> KnownSession:
        return KnownSession(
            session=session,
            state=self.state,
            reason=self.reason,
            adopted=self.has_model,
            reported_steps=self.reported_steps,
            computed=self.computed,
            merged=tuple(self.merged.get(fragment, 0) for fragment in fragments),
            outcomes=tuple(line for _, line in sorted(self.outcomes.items())),
            passes=self.passes,
            clock=self.clock,
        )


class _Sessions:
    """The state and the token counts of each open session."""

    def __init__(self, stored: tuple[KnownSession, ...]) -> None:
        self._sessions = {known.session: _Session.from_stored(known) for known in stored}

    def stored(self, fragments: range) -> tuple[KnownSession, ...]:
        return tuple(session.stored(session_id, fragments) for session_id, session in sorted(self._sessions.items()))

    def feed(self, record: Record, run_steps: int) -> None:
        """Process one record. `run_steps` is the run's clock, at which the clock of a new session starts."""
        match record:
            case GrantLine():
                self._sessions[record.session] = _Session(clock=run_steps)
            case MemberLine():
                self._on_state_change(record)
            case ReportLine():
                self._on_report(record)
            case QuorumLine():
                self._on_quorum(record)
            case SlotLine():
                self._on_merge(record)
            case OutcomeLine():
                self._on_outcome(record)
            case RecoveredLine():
                self._on_recovery(record)
            case SessionEndLine():
                self._sessions.pop(record.session, None)

    def _get_or_add(self, session: SessionId) -> _Session:
        return self._sessions.setdefault(session, _Session())

    def _on_state_change(self, line: MemberLine) -> None:
        session = self._get_or_add(line.session)
        session.state = line.state
        session.reason = line.reason
        if line.state == MemberState.READY:
            session.has_model = True

    def _on_report(self, line: ReportLine) -> None:
        session = self._get_or_add(line.session)
        session.reported_steps = line.steps
        session.has_model = True
        session.clock = line.clock
        session.passes = line.passes
        session.computed = max(session.computed, Computed(line.steps, line.tokens, line.loss_sum))

    def _on_quorum(self, line: QuorumLine) -> None:
        """Cap the clocks of ready sessions at the run's clock, and reset the clocks of all other sessions."""
        for session in self._sessions.values():
            if session.state == MemberState.READY:
                session.clock = min(session.clock, line.steps)
            else:
                session.clock = 0

    def _on_merge(self, line: SlotLine) -> None:
        for merged in line.merged:
            session = self._get_or_add(merged.id.session)
            session.merged[line.fragment] = session.merged.get(line.fragment, 0) + merged.c_tokens
            session.computed = max(session.computed, merged.computed)

    def _on_outcome(self, line: OutcomeLine) -> None:
        session = self._sessions.get(line.id.session)
        if session is not None:
            session.outcomes[line.id.fragment] = line

    def _on_recovery(self, line: RecoveredLine) -> None:
        """Stop counting undone contributions as merged, if their learners still have the work."""
        for outcome in line.returned:
            session = self._get_or_add(outcome.id.session)
            session.merged[line.fragment] -= outcome.c_tokens
            self._on_outcome(outcome)


class _RecentNorms:
    """The norms of each fragment's recent contributions, against which the syncer checks new ones."""

    def __init__(self, stored: tuple[SeenNorms, ...], steps_max: int) -> None:
        self._steps_max = steps_max
        self._norms = {fragment: deque(seen.norms, maxlen=NORM_HISTORY) for fragment, seen in enumerate(stored)}
        self._largest_usual = {fragment: seen.usual_most for fragment, seen in enumerate(stored)}

    def stored(self, fragments: range) -> tuple[SeenNorms, ...]:
        return tuple(
            SeenNorms(tuple(self._norms.get(fragment, ())), self._largest_usual.get(fragment, 0.0))
            for fragment in fragments
        )

    def add(self, line: SlotLine, stretch: int) -> None:
        """Add the norms of a merge. `stretch` is the current multiplier of the interval."""
        fragment = line.fragment
        self._largest_usual[fragment] = max(self._largest_usual.get(fragment, 0.0), line.usual_norm)
        norms = self._norms.setdefault(fragment, deque(maxlen=NORM_HISTORY))
        for merged in line.merged:
            if merged.c_steps <= self._steps_max * stretch:
                norms.append(step_norm(merged.norm, merged.c_steps, self._steps_max))


class RunSnapshot:
    """Folds the lines of a tape into the state of the run.

    Args:
        steps_max: Contributions with more steps, as after an outage, are atypical and stay out of the norm history.
    """

    def __init__(self, steps_max: int = COUNT_MAX) -> None:
        self._steps_max = steps_max
        self.committed = Committed()
        self.timeline = Timeline()
        self._reset(INITIAL)

    def _reset(self, state: RunState) -> None:
        self._sessions = _Sessions(state.sessions)
        self._norms = _RecentNorms(state.seen, self._steps_max)
        self._data = DataLedger(state.data)
        self._changes = dict(state.changes)
        self._problems = tuple(problem for problem in state.problems if problem.kind in INHERITED_KINDS)
        self._rollbacks = state.rollbacks
        self._adoption = state.adoption
        self._stage = state.stage

    def feed(self, record: Record) -> None:
        """Process the next record of the tape."""
        self.committed.feed(record)
        self._data.feed(record)
        self._sessions.feed(record, self.timeline.steps)
        self.timeline.feed(record)
        match record:
            case HeadLine():
                self._reset(INITIAL if record.standing is None else record.standing)
            case ProblemsLine():
                self._problems = tuple(problem for problem in record.problems if problem.kind in INHERITED_KINDS)
            case SlotLine():
                stretch = 1 if self.timeline.traffic is None else self.timeline.traffic.stretch
                self._norms.add(record, stretch)
                if record.adopted is not None:
                    self._adoption = Adoption(record.slot, record.adopted)
                    self.timeline.ended_tokens -= record.dropped_tokens / max(1, len(self.committed.model()))
            case SettingsLine() if not record.refused:
                self._changes.update((name, value) for name, value in record.changes if name not in Length._fields)
            case ReopenedLine():
                self._reopen(record)
            case StageLine():
                self._begin_stage(record)

    def _reopen(self, line: ReopenedLine) -> None:
        self._data = DataLedger(line.data)
        self._rollbacks = line.rollbacks
        self._adoption = None
        if line.stage is not None:
            self._begin_stage(line.stage)

    def _begin_stage(self, line: StageLine) -> None:
        self._stage = line
        self._norms = _RecentNorms((), self._steps_max)

    def run_state(self) -> RunState:
        """Return the whole state. Its tuples with one entry per fragment are empty before version 0."""
        fragments = range(len(self.committed.model()))
        timeline = self.timeline
        return RunState(
            phase=timeline.phase,
            reached=timeline.reached,
            last=timeline.last,
            unsettled=tuple(sorted(timeline.unsettled)),
            settled=tuple(timeline.settled.get(fragment, 0) for fragment in fragments),
            sessions=self._sessions.stored(fragments),
            seen=self._norms.stored(fragments),
            changes=tuple(sorted(self._changes.items())),
            data=self._data.state(),
            fleet=timeline.fleet,
            problems=self._problems,
            progress=timeline.progress,
            ended_tokens=timeline.ended_tokens,
            traffic=timeline.traffic,
            epochs=timeline.epochs,
            steps=timeline.steps,
            rollbacks=self._rollbacks,
            adoption=self._adoption,
            checkpoint_step=timeline.checkpoint_step,
            plan=timeline.plan,
            stage=self._stage,
            lr=timeline.lr,
        )
