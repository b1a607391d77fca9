"""The state of a run, folded from its tape: a restarted syncer begins with it.

`feed` it every line that is safe on disk. The head of each tape file repeats the state, so that nobody has to read
earlier files. Its size depends on the number of learners and fragments, not on the number of slots.
"""

from __future__ import annotations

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
    NO_LAST_SLOT,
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
    StopLine,
    TrafficLine,
    plan_after,
    step_norm,
)
from atoll.storage.tape.states import MemberState, Phase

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


class _Timeline:
    """How far the run has come: its phase, its slots and its progress. `RunState` describes these attributes."""

    def __init__(self, stored: RunState) -> None:
        self.phase = stored.phase
        self.reached = stored.reached
        self.last = stored.last
        self.unsettled = set(stored.unsettled)
        self.settled = dict(enumerate(stored.settled))
        self.progress = stored.progress
        self.ended_tokens = stored.ended_tokens
        self.epochs = stored.epochs
        self.steps = stored.steps
        self.checkpoint_step = stored.checkpoint_step
        self.lr = stored.lr

    def feed(self, record: Record) -> None:  # noqa: C901 (one flat case per type)
        match record:
            case ReportLine():
                self.epochs = record.epochs
                self.checkpoint_step = max(self.checkpoint_step, record.checkpoint_step)
                self.lr = record.lr or self.lr
            case QuorumLine():
                self._on_quorum(record)
            case ClosedLine():
                self._begin_slot(record.slot)
            case SlotLine():
                self._settle_slot(record)
            case PhaseLine():
                self._on_phase(record)
            case StopLine():
                self.last = record.slot
            case SettingsLine() if record.progress is not None:  # The run was extended.
                self.progress = record.progress
                self.last = NO_LAST_SLOT
            case ReopenedLine():
                self._reopen(record)
            case StageLine():
                self._on_stage(record)
            case SessionEndLine():
                self.ended_tokens += record.budget_tokens

    def _begin_slot(self, slot: int) -> None:
        self.reached = max(self.reached, slot)
        self.unsettled.add(slot)

    def _settle_slot(self, line: SlotLine) -> None:
        self.reached = max(self.reached, line.slot)
        self.unsettled.discard(line.slot)
        self.settled[line.fragment] = max(self.settled.get(line.fragment, 0), line.slot)

    def _on_quorum(self, line: QuorumLine) -> None:
        self._begin_slot(line.slot)
        self.progress = line.progress
        self.steps = line.steps
        if line.progress >= 1:
            self.last = line.slot

    def _on_phase(self, line: PhaseLine) -> None:
        self.phase = line.phase
        if line.phase == Phase.DRAINING:
            self.last = line.slot

    def _reopen(self, line: ReopenedLine) -> None:
        self.phase = line.phase
        self.reached = max(self.reached, line.slot)
        # A fork of a finished run waits for a longer plan, but a rollback to the end finishes the run again.
        awaits_longer_plan = line.stage is not None and line.checkpoint is None
        self.last = line.slot if line.progress >= 1 and not awaits_longer_plan else NO_LAST_SLOT
        self.progress = line.progress
        self.epochs = line.epochs
        self.ended_tokens = line.ended_tokens

    def _on_stage(self, line: StageLine) -> None:
        self.progress = line.progress
        if line.earlier_tokens is not None:
            self.ended_tokens = line.earlier_tokens


class RunSnapshot:
    """Folds the lines of a tape into the state of the run.

    Args:
        steps_max: Contributions with more steps, as after an outage, are atypical and stay out of the norm history.
    """

    def __init__(self, steps_max: int = COUNT_MAX) -> None:
        self._steps_max = steps_max
        self.committed = Committed()
        self._reset(INITIAL)

    def _reset(self, state: RunState) -> None:
        self._timeline = _Timeline(state)
        self._sessions = _Sessions(state.sessions)
        self._norms = _RecentNorms(state.seen, self._steps_max)
        self._data = DataLedger(state.data)
        self._changes = dict(state.changes)
        self._traffic = state.traffic
        self._fleet = state.fleet
        self._problems = state.problems
        self._rollbacks = state.rollbacks
        self._adoption = state.adoption
        self._stage = state.stage
        self._plan = state.plan

    def feed(self, record: Record) -> None:
        """Process the next record of the tape."""
        self.committed.feed(record)
        self._data.feed(record)
        self._sessions.feed(record, self._timeline.steps)
        self._timeline.feed(record)
        self._plan = plan_after(self._plan, record)
        match record:
            case HeadLine():
                self._reset(INITIAL if record.standing is None else record.standing)
            case FleetLine():
                self._fleet = record
            case ProblemsLine():
                self._problems = tuple(problem for problem in record.problems if problem.kind in INHERITED_KINDS)
            case TrafficLine():
                self._traffic = record
            case SlotLine():
                stretch = 1 if self._traffic is None else self._traffic.stretch
                self._norms.add(record, stretch)
                if record.adopted is not None:
                    self._adoption = Adoption(record.slot, record.adopted)
                    self._timeline.ended_tokens -= record.dropped_tokens / max(1, len(self.committed.model()))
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
        self._fleet = self._fleet.without_batch()
        self._norms = _RecentNorms((), self._steps_max)

    def run_state(self) -> RunState:
        """Return the whole state. Its tuples with one entry per fragment are empty before version 0."""
        fragments = range(len(self.committed.model()))
        timeline = self._timeline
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
            fleet=self._fleet,
            problems=self._problems,
            progress=timeline.progress,
            ended_tokens=timeline.ended_tokens,
            traffic=self._traffic,
            epochs=timeline.epochs,
            steps=timeline.steps,
            rollbacks=self._rollbacks,
            adoption=self._adoption,
            checkpoint_step=timeline.checkpoint_step,
            plan=self._plan,
            stage=self._stage,
            lr=timeline.lr,
        )
