"""The phase of a run, and how far its slots have come."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.monitor.view.states import ObservedPhase
from atoll.protocol.messages import SessionId
from atoll.protocol.reasons import ReasonCode
from atoll.storage.directory.operator_requests import PauseCause
from atoll.storage.tape.records import (
    CheckpointKind,
    CheckpointLine,
    NoticeLine,
    PhaseLine,
    QuorumLine,
    ReopenedLine,
    SeedLine,
    StageLine,
)


class CheckpointTime(NamedTuple):
    """When a checkpoint was taken, and the planned time from it to the next one."""

    now_ns: int
    slot: int
    wait_ns: int


@dataclass(slots=True)
class LifecycleView:
    """The phase of a run, and the times at which it has changed."""

    tape_phase: ObservedPhase = ObservedPhase.WAITING
    suspension: ObservedPhase | None = None
    """PAUSED or INTERRUPTED while no process writes the tape."""
    pause_cause: PauseCause | None = None
    """The command that holds the suspended run."""
    was_stopped: bool = False
    """Whether the run was stopped before its last slot."""
    has_model: bool = False
    admitted_early: set[SessionId] = field(default_factory=set)
    """Sessions that were admitted while the run has no model yet."""
    start_ns: int | None = None
    drain_ns: int | None = None
    """Time at which the last regular slot closed."""
    checkpoint: CheckpointTime | None = None
    checkpoint_slots: dict[str, int] = field(default_factory=dict)
    """The slot of each stored checkpoint from which the present model descends, by name."""
    syncer_restarts: int = 0
    _expects_syncer: bool = False
    """Whether a fork, a rollback or a new recipe has reopened the run, so that the next syncer is no restart."""

    @property
    def phase(self) -> ObservedPhase:
        return self.tape_phase if self.suspension is None else self.suspension

    def suspend(self, *, is_tape_closed: bool) -> None:
        """Mark the run as paused or interrupted, unless it is over."""
        if self.tape_phase is not ObservedPhase.OVER:
            is_paused = is_tape_closed or self.pause_cause is not None
            self.suspension = ObservedPhase.PAUSED if is_paused else ObservedPhase.INTERRUPTED

    def resume(self) -> None:
        """Undo `suspend`, because a syncer has continued the run."""
        self.suspension = None

    def on_resumed(self) -> None:
        if not self._expects_syncer:
            self.syncer_restarts += 1
        self._expects_syncer = False

    def on_grant(self, session: SessionId) -> None:
        if not self.has_model:
            self.admitted_early.add(session)

    def on_seed(self, line: SeedLine) -> None:
        self.has_model = True
        self.admitted_early.clear()
        self.on_checkpoint(line)

    def on_checkpoint(self, line: CheckpointLine | SeedLine) -> None:
        if line.checkpoint is not None:
            self.checkpoint = CheckpointTime(line.checkpoint.now_ns, line.checkpoint.slot, line.wait_ns)
            self.checkpoint_slots[line.checkpoint.name] = line.checkpoint.slot
        if isinstance(line, CheckpointLine):
            for name in line.removed:
                self.checkpoint_slots.pop(name, None)

    def on_notice(self, line: NoticeLine) -> None:
        """Forget a checkpoint that the syncer could not load."""
        if line.skipped_checkpoint == next(reversed(self.checkpoint_slots), None):
            self.checkpoint = None
        self.checkpoint_slots.pop(line.skipped_checkpoint, None)

    def on_phase(self, line: PhaseLine) -> None:
        self._enter(ObservedPhase(line.phase))
        if line.reason.code == ReasonCode.STOPPED:
            self.was_stopped = True
        if self.tape_phase is ObservedPhase.DRAINING:
            self.drain_ns = line.now_ns

    def on_reopened(self, line: ReopenedLine) -> None:
        self._enter(ObservedPhase(line.phase))
        self.has_model = True
        self._expects_syncer = True
        self.was_stopped = False
        self.drain_ns = None
        wait_ns = 0 if self.checkpoint is None else self.checkpoint.wait_ns
        self.checkpoint = CheckpointTime(line.now_ns, line.slot, wait_ns)
        ancestors = [checkpoint for checkpoint in line.checkpoints if checkpoint.kind == CheckpointKind.TIMED]
        self.checkpoint_slots = {checkpoint.name: checkpoint.slot for checkpoint in ancestors}

    def _enter(self, phase: ObservedPhase) -> None:
        self.tape_phase = phase
        self.suspension = None


@dataclass(slots=True)
class ProgressView:
    """How far the slots of a run have come."""

    share: float = 0.0
    """Progress at the newest quorum, from 0 to 1."""
    steps: int = 0
    """The run's clock at the newest quorum."""
    reached_slot: int = 0
    """Newest slot that has reached its quorum."""
    closed_slot: int = 0
    """Newest regular slot that has closed."""
    last_regular_slot: int | None = None
    """None until training has ended. Later slots only merge the remaining work."""
    short_outage_steps: int = 0
    """Steps without merges in the outages that have raised no alert."""
    steps_before_stage: int = 0
    tokens_before_stage: int = 0
    """The run's clock and the computed tokens when the recipe last changed."""

    def on_stage(self, line: StageLine, computed_tokens: int) -> None:
        self.share = line.progress
        self.steps_before_stage = self.steps
        self.tokens_before_stage = computed_tokens

    def on_quorum(self, line: QuorumLine) -> None:
        self.reached_slot = line.slot
        self.share = line.progress
        self.steps = line.steps

    def on_notice(self, line: NoticeLine) -> None:
        self.short_outage_steps += line.short_outage_steps

    def on_phase(self, line: PhaseLine) -> None:
        if ObservedPhase(line.phase) is ObservedPhase.DRAINING:
            self.last_regular_slot = line.slot

    def on_reopened(self, line: ReopenedLine) -> None:
        self.reached_slot = line.slot
        self.closed_slot = line.slot
        self.share = line.progress
        self.last_regular_slot = None
