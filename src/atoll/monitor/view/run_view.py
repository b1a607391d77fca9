"""The read model of a run, which is updated with every line of the tape.

The timeline and the checkpoints come from the syncer's own folds in `storage/tape/`. `RunView` adds the
history, by passing each line to the parts that it concerns. They store sums instead of the lines, so memory grows with
sessions and slots, but not with reports. To show a new figure, add it to the part for its topic.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from atoll.common.units import format_quantity
from atoll.monitor.view.alerts import Alerts
from atoll.monitor.view.counters import LossEntry
from atoll.monitor.view.data_gaps import DataGaps, Merge
from atoll.monitor.view.evaluations import EvaluationView
from atoll.monitor.view.history import Continuation, History
from atoll.monitor.view.lifecycle import LifecycleView, ProgressView
from atoll.monitor.view.sessions import SessionOutcomes, SessionView
from atoll.monitor.view.spikes import LossSpikes
from atoll.monitor.view.states import ObservedPhase, ObservedState
from atoll.monitor.view.totals import MergeTotals, ParticipationTotals, WorkTotals
from atoll.protocol.config import RunConfig, with_changes
from atoll.protocol.messages import SessionId
from atoll.protocol.plan import Plan, describe_plan
from atoll.protocol.reasons import GOOD_ENDS
from atoll.storage.directory.terms import StandbyState
from atoll.storage.logs.evaluations import EvalLine
from atoll.storage.tape.committed import ancestors_in, checkpoints_after
from atoll.storage.tape.records import (
    NO_LAST_SLOT,
    SITE_CHANGES,
    Checkpoint,
    CheckpointLine,
    ClosedLine,
    FleetLine,
    GrantLine,
    HeadLine,
    LeaseLine,
    MemberLine,
    NoticeLine,
    OutcomeLine,
    PhaseLine,
    PlannedEndLine,
    ProblemsLine,
    QuorumLine,
    ReadLine,
    Record,
    RecoveredLine,
    RefusalLine,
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
    StageLine,
    StartLine,
    TrafficLine,
)
from atoll.storage.tape.states import Phase
from atoll.storage.tape.timeline import Timeline
from atoll.tensors.bits import PLAIN

LIVE_SLOTS = 1024
"""Number of slots that a live view keeps; temporarily up to twice as many."""
LIVE_ROUNDS = 8
"""Smallest number of rounds that a live view keeps."""
SITE_CHANGES_MAX = 8
LIVE_SESSIONS = 256
"""Number of ended sessions that a live view keeps."""


@dataclass(kw_only=True, eq=False)
class RunView:
    """The read model. Feed it the lines of the tape in order."""

    live: bool = False
    """Whether to keep only the newest sessions and a sample of the older slots, since the run may take weeks."""
    all_sessions: bool = False
    """Whether a live view keeps all sessions, so that the summary can add them up."""
    is_partial: bool = False
    """Whether it has skipped the earlier tape files. It then has the run's state, but no valid totals or findings."""
    run: RunLine | None = None
    config: RunConfig | None = None
    timeline: Timeline = field(default_factory=Timeline)
    checkpoints: tuple[Checkpoint, ...] = ()
    site_changes: list[str] = field(default_factory=list)
    """How each kind of site differs from its script under this plan, in words."""
    first_ns: int | None = None
    last_ns: int | None = None
    silent_s: float = 0.0
    """Age of the tape's newest line when it was read."""
    standby: StandbyState | None = None
    """The state of the standby. This is not on the tape, so it is None until a reader of the store sets it."""
    stages: list[StageLine] = field(default_factory=list)
    """Each change of the plan, oldest first."""
    similarities: dict[str, SimilarityLine] = field(default_factory=dict)
    """Newest comparison of each learner with the other sites."""
    sessions: dict[SessionId, SessionView] = field(default_factory=dict)
    _ready: set[SessionId] = field(default_factory=set)
    """The sessions that are ready. Each slot needs them, and a long run has thousands of others."""
    lifecycle: LifecycleView = field(default_factory=LifecycleView)
    progress: ProgressView = field(default_factory=ProgressView)
    work: WorkTotals = field(default_factory=WorkTotals)
    merges: MergeTotals = field(default_factory=MergeTotals)
    participation: ParticipationTotals = field(default_factory=ParticipationTotals)
    alerts: Alerts = field(default_factory=Alerts)
    spikes: LossSpikes = field(default_factory=LossSpikes)
    data_gaps: DataGaps = field(default_factory=DataGaps)
    evaluations: EvaluationView = field(default_factory=EvaluationView)
    history: History = field(default_factory=History)

    def __post_init__(self) -> None:
        self._ready = {key for key, session in self.sessions.items() if session.is_ready}

    def adopt(self, other: RunView) -> None:
        """Take over the state of another view, which must not be used afterward."""
        vars(self).update(vars(other), live=self.live, all_sessions=self.all_sessions)

    def skip_to(self, head: HeadLine) -> None:
        """Continue at the head of a later tape file, with the settings and the open sessions that it repeats."""
        assert self.config is not None
        assert head.standing is not None
        self.is_partial = True
        self.config = with_changes(self.config, head.standing.changes)
        for known in head.standing.sessions:
            self._set_state(known.session, ObservedState(known.state))
            self.sessions[known.session].steps = known.reported_steps

    def feed(self, record: Record) -> None:
        """Process one line."""
        self.timeline.feed(record)
        self.checkpoints = checkpoints_after(self.checkpoints, record)
        if isinstance(record, HeadLine):
            return
        if self.first_ns is None:
            self.first_ns = record.now_ns
        self.last_ns = record.now_ns
        handler = HANDLERS.get(type(record))
        if handler is not None:
            handler(self, record)

    # ------------------------------------------------------------ queries

    @property
    def plan(self) -> Plan:
        return self.timeline.plan

    @property
    def fleet(self) -> FleetLine:
        return self.timeline.fleet

    @property
    def phase(self) -> ObservedPhase:
        if self.lifecycle.suspension is None or self.timeline.phase == Phase.OVER:
            return ObservedPhase(self.timeline.phase)
        return self.lifecycle.suspension

    @property
    def has_model(self) -> bool:
        return bool(self.checkpoints)

    @property
    def usable_checkpoints(self) -> list[Checkpoint]:
        """The intact checkpoints from which the present model descends, oldest first."""
        skipped = self.lifecycle.skipped_checkpoints
        return [checkpoint for checkpoint in ancestors_in(self.checkpoints) if checkpoint.name not in skipped]

    @property
    def fragments(self) -> int:
        return len(self.run.fragment_sizes) if self.run is not None else 0

    @property
    def expected_learners(self) -> int:
        return self.plan.sites if self.config is not None else 0

    @property
    def learner_names(self) -> list[str]:
        return sorted({session.name for session in self.sessions})

    @property
    def batch_tokens(self) -> float:
        """Tokens in one step of the run; 0 while unknown."""
        return self.fleet.batch_tokens or self.plan.batch_tokens / (self.fleet.sites or self.plan.sites)

    @property
    def plan_text(self) -> str:
        """The plan in words, with any `lr-scale`; empty before the first join."""
        return "" if self.config is None else describe_plan(self.plan, self.config.lr_scale)

    @property
    def evaluated(self) -> EvalLine | None:
        """The newest valid result of `atoll eval`, with its progress toward the present length of the run."""
        newest_first = reversed(self.evaluations.results)
        result = next((result for result in newest_first if not self.history.is_discarded(result.slot)), None)
        if result is None or self.config is None or not getattr(result.length, self.plan.length.unit):
            return result
        progress = result.length.rescaled(result.progress, self.plan.length)
        return msgspec.structs.replace(result, progress=progress, length=self.plan.length)

    @property
    def checkpoint_age_s(self) -> float | None:
        """Age of the newest checkpoint; None without one, or if the run has no syncer."""
        checkpoint = self.lifecycle.checkpoint
        if checkpoint is None or not self.phase.has_syncer:
            return None
        return self.age_s(checkpoint.now_ns)

    @property
    def total_slots(self) -> int | None:
        """Number of slots of the whole run at the current interval; None unless steps set its length."""
        if self.config is None or not self.plan.length.steps:
            return None
        slots_left = round((1 - self.timeline.progress) * self.config.slots_in(self.plan.length))
        if slots_left > 0 and self.timeline.traffic is not None:
            slots_left = max(1, slots_left // self.timeline.traffic.stretch)  # A longer interval needs fewer slots.
        reached = self.timeline.reached
        regular_slots = reached if self.is_regular(reached) else max(0, self.timeline.last)
        return regular_slots + slots_left

    @property
    def exchange(self) -> str:
        """The current precision and interval with their reasons, and the merge rule."""
        if self.config is None:
            return ""
        line = self.timeline.traffic or TrafficLine(0, 0, self.config.update_bits[0])
        downloads = f"downloads in {self.config.payload}" if line.bits == PLAIN else f"{line.bits}-bit downloads"
        interval = f"interval {line.stretch * self.config.interval}"
        limits = f"{_with_reason(downloads, line.bits_reason)}, {_with_reason(interval, line.stretch_reason)}"
        return f"{limits}, merge={self.config.merge}"

    @property
    def is_unstarted_fork(self) -> bool:
        """Whether the run is a fork that has no syncer, and that no learner has joined."""
        is_fork = self.config is not None and self.config.is_fork
        return is_fork and self.phase is ObservedPhase.PAUSED and not self.sessions

    @property
    def position(self) -> str:
        """The progress as `34% of 600 steps`, `34% of 2B tokens` or `34% of 6 epochs`."""
        percent = int(100 * self.timeline.progress)
        if self.config is None:
            return f"{percent}% of the run"
        if self.plan.length.tokens:
            return f"{percent}% of {format_quantity(self.plan.length.tokens, 'count')} tokens"
        return f"{percent}% of {self.plan.length}"

    def age_s(self, at_ns: int) -> float:
        """Return the time since a moment on the syncer's clock."""
        return 0.0 if self.last_ns is None else (self.last_ns - at_ns) / 1e9 + self.silent_s

    def newest_sessions(self) -> dict[str, SessionView]:
        """Return the newest session of each learner, sorted by name."""
        return {key.name: self.sessions[key] for key in sorted(self.sessions)}

    def ready_names(self) -> list[str]:
        return sorted(key.name for key in self._ready)

    def sessions_of(self, name: str) -> list[SessionView]:
        """Return the sessions of a learner, oldest first."""
        return [self.sessions[key] for key in sorted(key for key in self.sessions if key.name == name)]

    def is_regular(self, slot: int) -> bool:
        """Return False for the slots after the end of training, which only merge the remaining work."""
        last_slot = self.timeline.last
        return self.config is not None and slot >= 1 and (last_slot == NO_LAST_SLOT or slot <= last_slot)

    # ------------------------------------------------------------ lines about the run

    def _on_run(self, line: RunLine) -> None:
        self.run = line
        settings = {name: value for name, value in line.settings.items() if name in RunConfig.__dataclass_fields__}
        self.config = RunConfig.from_dict(settings)

    def _on_settings(self, line: SettingsLine) -> None:
        if self.config is not None and not line.refused:
            self.config = with_changes(self.config, line.changes)
        if line.progress is not None:
            self.alerts.clear_harms()

    def _on_start(self, line: StartLine) -> None:
        self.lifecycle.start_ns = line.now_ns

    def _on_phase(self, line: PhaseLine) -> None:
        self.lifecycle.on_phase(line)
        if self.phase is ObservedPhase.DRAINING:
            self._end_data_gaps()

    def _end_data_gaps(self) -> None:
        """Count the gaps that last to the end of training. A learner that has left is reported as absent instead."""
        for key, session in self.sessions.items():
            if session.end is None and self.merges.contributions_by_learner[key.name]:
                self._end_data_gap(self.progress.closed_slot, key)

    def _end_data_gap(self, slot: int, key: SessionId) -> None:
        self.data_gaps.add_merge(Merge(slot, key), self.sessions, self.fragments, is_private=self.fleet.private)

    def _on_resumed(self, line: ResumedLine) -> None:
        self.lifecycle.on_resumed()
        self.alerts.on_resumed(line.now_ns)

    def _on_reopened(self, line: ReopenedLine) -> None:
        self._add_continuation(line, _name_of_continuation(line), line.ended_tokens, line.checkpoint)
        if line.stage is not None:
            self._begin_stage(line.stage)
        self.lifecycle.on_reopened(line)
        self.progress.closed_slot = line.slot
        self.merges.on_reopened(line)
        if line.checkpoint is not None:
            self.spikes.on_rollback(self.history.is_undone)
        self.alerts.clear_harms()

    def _on_stage(self, line: StageLine) -> None:
        if line.earlier_tokens is not None:
            self._add_continuation(line, "adopted", line.earlier_tokens, None)
        self._begin_stage(line)

    def _add_continuation(
        self, line: ReopenedLine | StageLine, name: str, model_tokens: float, checkpoint_slot: int | None
    ) -> None:
        continuation = Continuation(
            line.now_ns, name, round(model_tokens), self.work.tokens, line.slot, checkpoint_slot
        )
        self.history.continuations.append(continuation)

    def _begin_stage(self, line: StageLine) -> None:
        if line.earlier_tokens is not None:
            self.stages.clear()  # If a syncer dies before it has stored version 0, the next one adopts again.
            self.merges.earlier_fragment_tokens = round(line.earlier_tokens * self.fragments)
        self.stages.append(line)
        self.site_changes = []
        self.progress.steps_before_stage = self.timeline.steps
        self.progress.tokens_before_stage = self.work.tokens
        self.history.add_notice(line.now_ns, line.text)

    def _on_problems(self, line: ProblemsLine) -> None:
        self.alerts.on_problems(line.now_ns, line.problems)

    def _on_notice(self, line: NoticeLine) -> None:
        self.alerts.on_notice(line)
        self.progress.short_outage_steps += line.short_outage_steps
        if line.skipped_checkpoint:
            self._skip_checkpoint(line.skipped_checkpoint)
        if line.about == SITE_CHANGES:
            earlier = [text for text in self.site_changes if text != line.text]
            self.site_changes = [*earlier, line.text][-SITE_CHANGES_MAX:]
        self.history.add_notice(line.now_ns, line.text)

    def _skip_checkpoint(self, name: str) -> None:
        usable = self.usable_checkpoints
        if usable and usable[-1].name == name:
            self.lifecycle.checkpoint = None
        self.lifecycle.skipped_checkpoints.add(name)

    # ------------------------------------------------------------ lines about a learner

    def _session(self, key: SessionId) -> SessionView:
        if key not in self.sessions:
            self.sessions[key] = SessionView(SessionOutcomes(merged_tokens=[0] * self.fragments))
        return self.sessions[key]

    def _set_state(self, key: SessionId, state: ObservedState) -> None:
        self._session(key).state = state
        if state is ObservedState.READY:
            self._ready.add(key)
        else:
            self._ready.discard(key)

    def _on_grant(self, line: GrantLine) -> None:
        self.alerts.on_grant(line.session.name)
        if not self.has_model:
            self.lifecycle.admitted_early.add(line.session)

    def _on_member(self, line: MemberLine) -> None:
        session = self._session(line.session)
        state = ObservedState(line.state)
        if state is ObservedState.READY and session.state is ObservedState.JOINING:
            session.ready_since_slot = self.progress.closed_slot
            is_fleet_complete = len(self.ready_names()) + 1 >= self.expected_learners
            self.alerts.on_first_report(line.session.name, is_fleet_complete=is_fleet_complete)
        self._set_state(line.session, state)
        if state is ObservedState.ENDED and line.reason.code not in GOOD_ENDS:
            self.alerts.end_waste_of(line.session.name)
        self.spikes.on_state(line.session.name, state)
        self.history.on_member(line)

    def _on_planned_end(self, line: PlannedEndLine) -> None:
        if line.session in self.sessions:
            self.sessions[line.session].is_end_confirmed = True

    def _on_lease(self, line: LeaseLine) -> None:
        sources = {piece.source for lease in line.leases for piece in lease}
        for source in sources:
            self._session(line.session).add_source(source)
        self.alerts.on_lease(line.session.name)
        self.spikes.on_lease(line.session.name, sources)

    def _on_read(self, line: ReadLine) -> None:
        session = self.sessions.get(line.session)
        if line.returned and session is not None and session.is_ready:  # The script may have switched to other data.
            self.spikes.forget_losses(line.session.name)

    def _on_report(self, line: ReportLine) -> None:
        session = self._session(line.session)
        timeout_ns = self.config.liveness_timeout_ns if self.config is not None else 0
        new_steps = line.steps - session.steps
        new_tokens = line.tokens - session.tokens
        if not session.steps:
            session.first_steps_slot = self.progress.closed_slot
        trained_ns = session.speed.add_report(line.now_ns, new_steps, new_tokens, timeout_ns)
        if line.delay is not None:
            session.delay = line.delay
        if line.lr and self.config is not None and self._is_lr_source(session):
            self.history.newest_lr = line.lr * self.config.lr_scale
            self.history.lr_session = line.session
        self.work.add_report(line.now_ns, trained_ns)
        self._count_work(session, line)

    def _is_lr_source(self, session: SessionView) -> bool:
        """Return whether a session's learning rate counts as the recipe's. A newer session may still be warming up."""
        if self.history.lr_session not in self._ready:
            return True
        return session.ready_since_slot <= self.sessions[self.history.lr_session].ready_since_slot

    def _on_session_end(self, line: SessionEndLine) -> None:
        session = self._session(line.session)
        self._count_work(session, line)
        session.end = line

    def _count_work(self, session: SessionView, line: ReportLine | SessionEndLine) -> None:
        """Count what a session has computed since its previous report. The line has its totals."""
        name = line.session.name
        new_tokens = line.tokens - session.tokens
        new_loss_sum = line.loss_sum - session.loss_sum
        self.history.curves[name].add(line.now_ns, new_tokens, new_loss_sum)
        self.work.add_steps(name, line.steps - session.steps, new_tokens)
        # A script that passes no loss reports 0. The loss of an excluded learner would make a good run look diverged.
        if line.loss_sum and name not in self.fleet.excluded:
            self.work.add_loss(new_tokens, new_loss_sum)
            if new_tokens > 0 and new_loss_sum and isinstance(line, ReportLine):
                self.spikes.add_loss(name, new_loss_sum / new_tokens, line.now_ns, self.progress.closed_slot)
        session.steps = line.steps
        session.tokens = line.tokens
        session.loss_sum = line.loss_sum

    def _on_similarity(self, line: SimilarityLine) -> None:
        name = line.session.name
        previous = self.similarities.get(name)
        if previous is not None and previous.fault and not line.fault:
            self.alerts.add_earlier(f"fault of {name}", f"the work of {name} differed from that of the other sites")
        self.similarities[name] = line

    def _on_outcome(self, line: OutcomeLine) -> None:
        self.history.on_outcome(line)
        self.merges.on_outcome(line)
        if line.id.session.name not in self.fleet.excluded:  # An exclusion has its own warning.
            self._session(line.id.session).outcomes.add_unmerged(line)

    # ------------------------------------------------------------ lines about a slot

    def _on_quorum(self, line: QuorumLine) -> None:
        assert self.config is not None
        self.history.on_quorum(line, self.config.fragment_of(line.slot))
        if self.work.loss_tokens:
            self.history.add_loss(line.now_ns, self.work.tokens, LossEntry(self.work.loss_tokens, self.work.loss_sum))

    def _on_closed(self, line: ClosedLine) -> None:
        self.history.on_closed(line)
        self.participation.on_closed(line.slot, line.ready, frozenset(self.ready_names()))
        if self.is_regular(line.slot):
            self.progress.closed_slot = max(self.progress.closed_slot, line.slot)

    def _on_slot(self, line: SlotLine) -> None:
        is_regular = self.is_regular(line.slot)
        self.history.on_slot(line)
        self.merges.on_slot(line, self.history.slots[line.slot], is_regular=is_regular)
        for contribution in line.merged:
            outcomes = self._session(contribution.id.session).outcomes
            outcomes.add_merged(line.slot, line.fragment, contribution.c_tokens)
            outcomes.empty_in_a_row = 0 if contribution.norm else outcomes.empty_in_a_row + 1
            if is_regular:
                self._end_data_gap(line.slot, contribution.id.session)
        was_counted = self.participation.on_slot(line, is_regular=is_regular)
        if self.live and was_counted and self.participation.settled_slots % LIVE_SLOTS == 0:
            self._forget_old_entries()

    def _on_recovered(self, line: RecoveredLine) -> None:
        self.merges.on_recovered(line)
        for outcome in line.returned:
            self._session(outcome.id.session).outcomes.merged_tokens[line.fragment] -= outcome.c_tokens
            self._on_outcome(outcome)

    def _forget_old_entries(self) -> None:
        """Thin old slots out, and drop sessions that ended long ago."""
        kept_count = max(LIVE_SLOTS, LIVE_ROUNDS * self.fragments)
        self.history.forget(kept_count)
        self.work.forget(kept_count)
        if not self.all_sessions:
            ended = [key for key, session in self.sessions.items() if session.end is not None]
            for key in ended[:-LIVE_SESSIONS]:
                del self.sessions[key]
        self.similarities = {name: line for name, line in self.similarities.items() if name in self.history.spans}
        self.spikes.trends = {name: trend for name, trend in self.spikes.trends.items() if name in self.history.spans}


HANDLERS: dict[type, Callable[[RunView, Any], None]] = {
    RunLine: RunView._on_run,
    SettingsLine: RunView._on_settings,
    SeedLine: lambda view, line: view.lifecycle.on_seed(line),
    CheckpointLine: lambda view, line: view.lifecycle.on_checkpoint(line),
    StartLine: RunView._on_start,
    PhaseLine: RunView._on_phase,
    ResumedLine: RunView._on_resumed,
    ReopenedLine: RunView._on_reopened,
    StageLine: RunView._on_stage,
    ProblemsLine: RunView._on_problems,
    NoticeLine: RunView._on_notice,
    ShardLine: lambda view, line: view.alerts.on_shard(line),
    GrantLine: RunView._on_grant,
    MemberLine: RunView._on_member,
    RefusalLine: lambda view, line: view.alerts.on_refusal(line),
    PlannedEndLine: RunView._on_planned_end,
    LeaseLine: RunView._on_lease,
    ReadLine: RunView._on_read,
    ReportLine: RunView._on_report,
    SessionEndLine: RunView._on_session_end,
    SimilarityLine: RunView._on_similarity,
    OutcomeLine: RunView._on_outcome,
    QuorumLine: RunView._on_quorum,
    ClosedLine: RunView._on_closed,
    SlotLine: RunView._on_slot,
    RecoveredLine: RunView._on_recovered,
}
"""The handler of each kind of line. Other kinds only advance the time."""


def _name_of_continuation(line: ReopenedLine) -> str:
    if line.stage is not None and line.stage.earlier_tokens is not None:
        return "fork"
    if line.checkpoint is not None:
        return "rollback"
    return "extended" if line.stage is None else "new recipe"


def _with_reason(text: str, reason: object) -> str:
    return f"{text} ({reason})" if reason else text
