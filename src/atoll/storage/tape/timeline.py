"""How far a run has come, according to its tape. The syncer, the commands and the monitor all use this fold."""

from dataclasses import dataclass, field, replace

from atoll.protocol.config import length_in
from atoll.protocol.plan import NO_PLAN, Plan
from atoll.storage.tape.records import (
    NO_FLEET,
    NO_LAST_SLOT,
    ClosedLine,
    FleetLine,
    HeadLine,
    PhaseLine,
    QuorumLine,
    Record,
    ReopenedLine,
    ReportLine,
    RunLine,
    RunState,
    SessionEndLine,
    SettingsLine,
    SlotLine,
    StageLine,
    StopLine,
    TrafficLine,
)
from atoll.storage.tape.states import Phase


@dataclass(slots=True)
class Timeline:
    """A run's phase, slots and progress, and what it trains with. `RunState` describes these attributes."""

    phase: str = Phase.WAITING
    reached: int = 0
    last: int = NO_LAST_SLOT
    unsettled: set[int] = field(default_factory=set)
    settled: dict[int, int] = field(default_factory=dict)
    progress: float = 0.0
    ended_tokens: float = 0.0
    epochs: float = 0.0
    steps: int = 0
    checkpoint_step: int = 0
    lr: float = 0.0
    plan: Plan = NO_PLAN
    fleet: FleetLine = NO_FLEET
    traffic: TrafficLine | None = None

    def feed(self, record: Record) -> None:  # noqa: C901 (one flat case per type)
        """Process the next record of the tape."""
        match record:
            case HeadLine():
                self._reset(record.standing or RunState())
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
                self.plan = self.plan.with_length(length_in(record.changes))
                self.progress = record.progress
                self.last = NO_LAST_SLOT
            case ReopenedLine():
                self._reopen(record)
            case StageLine():
                self._on_stage(record)
            case SessionEndLine():
                self.ended_tokens += record.budget_tokens
            case RunLine():
                self.plan = record.plan
            case FleetLine():
                self.fleet = record
            case TrafficLine():
                self.traffic = record

    def _reset(self, stored: RunState) -> None:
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
        self.plan = stored.plan
        self.fleet = stored.fleet
        self.traffic = stored.traffic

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
        if line.stage is not None:
            self._on_stage(line.stage)
        self.phase = line.phase
        self.reached = max(self.reached, line.slot)
        # A fork of a finished run waits for a longer plan, but a rollback to the end finishes the run again.
        awaits_longer_plan = line.stage is not None and line.checkpoint is None
        self.last = line.slot if line.progress >= 1 and not awaits_longer_plan else NO_LAST_SLOT
        self.progress = line.progress
        self.epochs = line.epochs
        self.ended_tokens = line.ended_tokens

    def _on_stage(self, line: StageLine) -> None:
        self.plan = line.plan
        self.fleet = replace(self.fleet.without_batch(), hyperparameters=())
        self.progress = line.progress
        if line.earlier_tokens is not None:
            self.ended_tokens = line.earlier_tokens
