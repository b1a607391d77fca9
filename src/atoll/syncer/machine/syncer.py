"""The syncer's state machine: dispatches every event to the parts below.

intake/ accepts learners and contributions, and learners/ tracks their state. slots/ schedules merges, and weights/
weights their inputs and finds faulty learners. model/ tracks committed versions and shards. lifecycle/ handles version
0, checkpoints and the end of the run, and recovery/ restores a lost model. This file connects the parts, starts
sessions, and has the loop that advances every part until nothing changes.
"""

from typing import assert_never

from atoll.common.state_machine import Wake
from atoll.protocol.config import LEARNERS_MAX, RunConfig
from atoll.protocol.declared_recipe import RecipeOptions
from atoll.protocol.messages import (
    RUN_PAUSED,
    Anchors,
    Announce,
    Constant,
    Heartbeat,
    Hello,
    Leave,
    Replaced,
    Welcome,
)
from atoll.protocol.plan import Plan
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import (
    CheckpointLine,
    ClockJumpLine,
    GrantLine,
    Record,
    RecoveredLine,
    ResumedLine,
    RunState,
    SeedLine,
    SlotLine,
    TrafficLine,
)
from atoll.storage.tape.states import MemberState, Phase
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import (
    BulkProgress,
    CheckpointsNamed,
    ClockJumped,
    CloseStream,
    CommitDone,
    ContributionArrived,
    FromShard,
    Loaded,
    MergeDone,
    OperatorEvent,
    PauseRequested,
    Pruned,
    Received,
    Saved,
    SaveFailed,
    SettingsRequested,
    ShardAnswer,
    ShardBack,
    ShardLost,
    ShardSilence,
    SiteLockedOut,
    Started,
    StopConfirmed,
    StopRequested,
    StreamClosed,
    StreamOpened,
    SyncerAction,
    SyncerEvent,
    TicketsChecked,
    ValuesArrived,
)
from atoll.syncer.machine.findings.problems import ProblemPublisher
from atoll.syncer.machine.findings.rank_waits import review_rank_wait
from atoll.syncer.machine.intake.departures import Departures
from atoll.syncer.machine.intake.handshake import Handshake
from atoll.syncer.machine.intake.incoming import IncomingContributions
from atoll.syncer.machine.intake.messages import TrainingMessage, TrainingMessages
from atoll.syncer.machine.intake.recipes import Recipes
from atoll.syncer.machine.learners.admission import Admission
from atoll.syncer.machine.learners.fleet import Fleet
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.learners.outcomes import Outcomes, outcome_of
from atoll.syncer.machine.learners.shares import Shares
from atoll.syncer.machine.learners.translations import changes_for
from atoll.syncer.machine.lifecycle.checkpoints import Checkpoints
from atoll.syncer.machine.lifecycle.early_end import EarlyEnd
from atoll.syncer.machine.lifecycle.finish import Finish
from atoll.syncer.machine.lifecycle.seeding import Seeding
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.model.shards import JoinHashes, Shards, only_hash
from atoll.syncer.machine.recovery.restore import Recovery
from atoll.syncer.machine.slots.engine import SlotEngine
from atoll.syncer.machine.slots.last_work import LastWork
from atoll.syncer.machine.weights.screening import Screening
from atoll.tensors.layout import Layout


class Syncer:
    """The state machine of a syncer. `handle` is its only entry point.

    Args:
        config: The run's settings.
        plan: The plan of a new run. A resumed run takes its plan from the tape.
        layout: The model's fragments.
        learners_max: The number of learners that may be online at once.
        memory_bytes: The memory for contributions; None means unlimited.
        cores: The cores of all machines that host shards.
        shards: The number of shards that store the run's bytes.
        join: Combines the hashes of a fragment's parts into one.
    """

    def __init__(
        self,
        config: RunConfig,
        plan: Plan,
        layout: Layout,
        *,
        learners_max: int = LEARNERS_MAX,
        memory_bytes: int | None = None,
        cores: int = 1,
        shards: int = 1,
        join: JoinHashes = only_hash,
    ) -> None:
        assert len(layout.fragments) == config.fragments
        ctx = Context(config, plan, layout, cores)
        roster = Roster(ctx)
        fleet = Fleet(ctx, roster)
        self._ctx = ctx
        self._fleet = fleet
        self._shares = Shares(ctx, roster, fleet)
        self.roster = roster
        self.fragments = CommittedFragments(ctx, roster)
        self.shards = Shards(ctx, shards, join)
        self._admission = Admission(ctx, roster, memory_bytes)
        self._outcomes = Outcomes(ctx, roster, self._admission)
        self._screening = Screening(ctx, roster, fleet)
        self.slots = SlotEngine(ctx, roster, self.fragments, self._outcomes, self.shards, self._screening)
        self._checkpoints = Checkpoints(ctx, roster, self.slots, self.shards)
        self.finish = Finish(ctx, roster, self.fragments, self._outcomes, self.slots, self._checkpoints)
        self._last_work = LastWork(ctx.config, roster, self.slots)
        self._early_end = EarlyEnd(
            ctx, roster, self.slots, self._last_work, self.finish, self.fragments, self._checkpoints
        )
        self._recipes = Recipes(ctx, roster, self.fragments, self.slots, self.finish)
        self._handshake = Handshake(ctx, roster, fleet, self.finish, self._recipes, learners_max)
        self._incoming = IncomingContributions(
            ctx, roster, self.fragments, self._admission, self._outcomes, self.shards, self.slots, self.finish
        )
        self._departures = Departures(ctx, roster, self._incoming, self.finish, self._handshake)
        self._messages = TrainingMessages(
            ctx, roster, fleet, self.fragments, self.slots, self._incoming, self._departures, self._recipes
        )
        self._seeding = Seeding(
            ctx, roster, self._checkpoints, self._departures.evict, self._recipes.adopt, self.shards
        )
        self._recovery: Recovery | None = None
        self._problems = ProblemPublisher(ctx, roster)

    @property
    def traffic(self) -> TrafficLine:
        """The current interval, bits and bands."""
        return self._ctx.traffic

    @property
    def live_config(self) -> RunConfig:
        """The run's settings with all their changes."""
        return self._ctx.live_config

    @property
    def recipe_options(self) -> RecipeOptions:
        """The options that a site needs before it joins."""
        shares = self._shares
        return self._recipes.options._replace(
            learners=shares.next_count, micro_learners=shares.micro_count, plan_batch_tokens=self.plan.batch_tokens
        )

    @property
    def constants(self) -> tuple[Constant, ...]:
        """The present values of the model's integer tensors."""
        return self._ctx.constants.all()

    @property
    def plan(self) -> Plan:
        """The run's present plan."""
        return self._ctx.plan

    @property
    def ended(self) -> bool:
        """Whether the machine ignores all events: the run is over, paused, or about to be rolled back."""
        rolled_back = self._recovery is not None and self._recovery.rolled_back
        return self.finish.phase is Phase.OVER or self._early_end.paused or rolled_back

    def handle(self, event: SyncerEvent, *, now_ns: int) -> list[SyncerAction]:
        """Process one event at monotonic time `now_ns`; return the actions to carry out, in order."""
        self._ctx.begin(now_ns)
        if not self.ended:
            self._dispatch(event)
            self._advance()
        return self._ctx.take_actions()

    def _dispatch(self, event: SyncerEvent) -> None:
        match event:  # The most frequent cases come first.
            case Received():
                self._on_received(event)
            case BulkProgress():
                self._on_bulk_progress(event)
            case Wake():
                pass
            case CommitDone():
                self._on_commit_done(event.record)
            case StreamOpened():
                self._on_stream_opened(event)
            case StreamClosed():
                self.roster.detach(event.stream)
            case Started():
                self._on_started(event)
            case ClockJumped():
                self._on_clock_jumped(event)
            case _:
                if isinstance(event, OperatorEvent):
                    self._on_operator_event(event)
                else:
                    self._on_shard_event(event)

    def _on_operator_event(self, event: OperatorEvent) -> None:
        match event:
            case SettingsRequested():
                self.finish.change_settings(event)
                self._screening.follow_settings()
                self._checkpoints.follow_settings()
            case SiteLockedOut():
                self._departures.lock_out(event)
            case TicketsChecked():
                self._departures.announce_expiry(event.problem)
            case StopConfirmed():
                self.roster.confirm_stop(event.session)
            case StopRequested():
                self.finish.stop()
            case PauseRequested():
                self._early_end.pause(holds_sites=event.holds_sites, restarts_sites=event.restarts_sites)
            case CheckpointsNamed():
                self._checkpoints.named = event.names

    # ------------------------------------------------------------ the loop

    def _advance(self) -> None:
        """Take every decision that the last event or the passing of time allows, and set the timer for the next."""
        self.roster.expire()
        for member in self.roster.overdue_uploaders():
            self._departures.end_session(member, member.end.reason)
        if self._recovery is not None:
            self._recovery.advance()
        elif not self.fragments.seeded and not self.ended:
            self._seeding.advance()
        changed = True
        while changed and not self.ended:
            changed = self._advance_once()
            if not changed:
                changed = self._early_end.advance()
            if not changed and not self.ended:
                changed = self._follow_fleet()
        if self.fragments.seeded and not (self.fragments.lost or self.slots.pausing or self.ended):
            self._checkpoints.advance()
        if not self.ended:
            self._ctx.drop_ended_problems()
            self.shards.report_offline()
            self._problems.publish_changes()
        self._set_timer()

    def _follow_fleet(self, newcomer: Member | None = None) -> bool:
        """Send new shares at once, and return whether there were any. A newcomer gets its own with its Welcome."""
        progress = self.slots.progress
        members = self._shares.advance(progress.steps, progress.done, is_recovering=bool(self.fragments.lost))
        for member in members:
            if member is not newcomer:
                self.slots.send_share(member)
        return bool(members)

    def _advance_once(self) -> bool:
        """Move the slots and the run's phase one step each. Return whether anything changed."""
        changed = self.finish.try_start()
        if self.finish.phase is Phase.RUNNING:
            changed |= self.slots.try_close()
            if self.slots.try_quorum():
                changed = True
            else:
                changed |= self._last_work.merge_handed_over()
        for slot in sorted(self.slots.live.values(), key=lambda slot: slot.number):
            changed |= self.slots.collecting.try_finish(slot)
            changed |= self.slots.merging.try_merge(slot)
        awaits_spares = self.finish.phase is Phase.FINISHED and self._ctx.now_ns < self._shares.spares_until_ns
        if not awaits_spares:
            changed |= self.finish.advance()
        changed |= self._admission.review()
        return changed

    def _set_timer(self) -> None:
        deadlines = [
            self.roster.next_deadline_ns(),
            self._shares.next_deadline_ns(),
            self._shares.spares_until_ns if self.finish.phase is Phase.FINISHED else None,
            self.slots.next_deadline_ns(),
            self.finish.next_deadline_ns(),
            self._early_end.next_deadline_ns(),
            self._seeding.next_deadline_ns(),
            self._checkpoints.next_deadline_ns(),
            None if self._recovery is None else self._recovery.next_deadline_ns(),
        ]
        future = [deadline for deadline in deadlines if deadline is not None and deadline > self._ctx.now_ns]
        self._ctx.set_timer(min(future, default=None))

    def _on_clock_jumped(self, event: ClockJumped) -> None:
        """Extend all deadlines by the gap: messages that arrived in that time have yet to be read."""
        self._ctx.write(ClockJumpLine(self._ctx.now_ns, event.gap_ns))
        self._ctx.notice(f"this syncer was suspended for {event.gap_ns / 1e9:.1f} s; learners kept training")
        self._seeding.clock_jumped(event.gap_ns)
        self.roster.clock_jumped(event.gap_ns)
        if self._recovery is not None:
            self._recovery.clock_jumped(event.gap_ns)
        self.finish.clock_jumped(event.gap_ns)

    # ------------------------------------------------------------ start, commits and recovery

    def _on_started(self, event: Started) -> None:
        self.roster.term = event.term
        self._seeding.from_file = event.has_init
        self._ctx.committed = Committed(event.committed, event.checkpoints)
        if ancestors := self._ctx.committed.ancestors():
            self._ctx.constants.restore(ancestors[-1].constants)
        if event.run_state is not None:
            self._resume_run(event.run_state)
        self.shards.await_start(event.missing_shards)

    def _resume_run(self, run_state: RunState) -> None:
        """Continue the run after a restart of the syncer. Averages of waits and steps start again."""
        self._ctx.data = DataLedger(run_state.data)
        self._ctx.rollbacks = run_state.rollbacks
        self._fleet.restore(run_state.fleet)
        for problem in run_state.problems:
            self._ctx.set_problem(problem.kind, problem)
        self.roster.ended_tokens = run_state.ended_tokens
        self.roster.checkpoint_steps.reserve_after(run_state.checkpoint_step)
        if run_state.traffic is not None:
            self._ctx.traffic = run_state.traffic
        reached = run_state.reached if run_state.last < 0 else min(run_state.reached, run_state.last)
        self._ctx.write(ResumedLine(self._ctx.now_ns, self.roster.term, reached))
        committed = self._ctx.committed
        if committed.model():
            self.fragments.restore(run_state, reached)
        for previous in run_state.sessions:
            works = [committed.merged(index).get(previous.session) for index in range(len(committed.model()))]
            merged = {index: work for index, work in enumerate(works) if work is not None}
            outcomes = {line.id.fragment: outcome_of(line) for line in previous.outcomes}
            self.roster.restore(previous, merged, outcomes, reached)
        self._recipes.restore(run_state)
        self.slots.restore(run_state)
        self.finish.restore(run_state)
        self._screening.follow_settings()
        self._recover_values()

    def _recover_values(self) -> None:
        """Start to bring the model back into memory. An uncommitted version 0 is discarded, and requested anew."""
        if not self.fragments.seeded:
            self._checkpoints.cancel()
            self._seeding.drop()
            return
        if self._recovery is not None:
            self._recovery.end()
        self._recovery = Recovery(
            self._ctx,
            self.roster,
            self.fragments,
            self._checkpoints,
            self.shards,
            self.slots,
            self.finish,
            self._outcomes,
        )

    def _on_commit_done(self, record: Record) -> None:
        self._ctx.commit_done(record)
        match record:
            case SlotLine():
                self.roster.ended_tokens -= record.dropped_tokens / self._ctx.config.fragments
                self.slots.commit_done(record.slot)
            case CheckpointLine():
                self._checkpoints.commit_done()
            case RecoveredLine():
                self._on_recovered(record)
            case SeedLine():
                self._on_seeded()

    def _on_seeded(self) -> None:
        self.fragments.seeded = True
        self._checkpoints.commit_done()
        is_in_memory = self._seeding.end()
        if not is_in_memory:
            self._recover_values()
        for index in range(self._ctx.config.fragments):
            self.fragments.publish(index)

    def _on_recovered(self, line: RecoveredLine) -> None:
        assert self._recovery is not None
        self._recovery.commit_done(line)
        if not self.fragments.lost:
            self._recovery.end()
            self._recovery = None
            for member in self.roster.present():
                self.finish.send_phase(member)

    # ------------------------------------------------------------ joining

    def _on_stream_opened(self, event: StreamOpened) -> None:
        refusal = self._handshake.refusal(event.hello)
        member = self._handshake.resumed(event.hello)
        if self._early_end.has_restarted_sites and member is None:
            refusal = RUN_PAUSED  # The paused syncer asks this process for its plan.
        if refusal is not None:
            self._shares.dismiss(event.hello.name)
        elif member is None:
            refusal = self._shares.refusal(event.hello)
        if refusal is not None:
            self._ctx.send(event.stream, refusal)
            self._ctx.act(CloseStream(event.stream))
        elif member is not None:
            self._resume(member, event)
        else:
            self._admit(event)

    def _admit(self, event: StreamOpened) -> None:
        """Start a new session. It replaces an older one of this name that is disconnected or has timed out."""
        name = event.hello.name
        self._recipes.report_unused_progress(event.hello)
        old = self.roster.by_name(name)
        if old is not None:
            self._departures.end_session(
                old, Reason(ReasonCode.REPLACED), Replaced(f"another learner joined as {name!r}")
            )
        elif len(self.roster) >= self._handshake.learners_max:
            oldest = self.roster.longest_away()
            self._departures.end_session(oldest, Reason(ReasonCode.NO_PLACE))
        member = self.roster.grant(name, event.stream, self.slots.reached, self.slots.progress.steps)
        self._ctx.write(GrantLine(self._ctx.now_ns, member.session), sync=True)
        self._welcome(member, event.hello, resumed=False)

    def _resume(self, member: Member, event: StreamOpened) -> None:
        if member.stream is not None:
            self._ctx.act(CloseStream(member.stream))
        self.roster.attach(member, event.stream)
        self._welcome(member, event.hello, resumed=True)

    def _welcome(self, member: Member, hello: Hello, *, resumed: bool) -> None:
        """Send a learner that has connected the run's settings, and all state that it may have missed."""
        member.setup.weights = hello.weights
        member.setup.model_settings = hello.extra
        member.setup.recipe = hello.recipe
        self._fleet.record_setup(hello)
        self._follow_fleet(member)
        if member.pace.reported_steps:  # A restarted syncer must not repeat the announcement.
            member.warnings.announced_changes = changes_for(self._ctx, member)
        self._seeding.check_for_unused_checkpoint(member)
        constants = () if resumed else self._ctx.constants.all()
        self._ctx.send(
            member.stream,
            Welcome(
                generation=member.session.generation,
                term=self.roster.term,
                resumed=resumed,
                settings=tuple(self._ctx.config.to_dict().items()),
                slot=self.slots.closed,
                slot_interval_ns=self.slots.interval_ns,
                phase=self.finish.phase.value,
                merged=self.fragments.newest_merged(member.session),
                constants=constants,
                shards=self.shards.count,
                progress=self.slots.progress_for(member),
                plan=self._ctx.plan,
            ),
        )
        self._problems.send_to(member)
        self._early_end.send_pause(member)
        self._seeding.resend_request(member)
        if self._recovery is not None:
            self._recovery.query(member)
        self.fragments.send_all(member)
        self.finish.send_phase(member)

    # ------------------------------------------------------------ messages

    def _on_received(self, event: Received) -> None:
        member = self.roster.by_stream(event.stream)
        if member is None:
            return
        message = event.message
        if not isinstance(message, TrainingMessage | Heartbeat | Anchors):
            self._departures.evict(member, f"unexpected message {type(message).__name__}")
            return
        self._record_sign(member)
        if member.uploading and not isinstance(message, Announce | Leave):
            return
        match message:
            case Heartbeat():
                self.roster.record_steps(member, message.steps, waiting=message.waiting)
                review_rank_wait(self._ctx, member, message)
                is_model_served = self.fragments.seeded and not self.fragments.lost
                self._seeding.keep_waiting(member, is_model_served=is_model_served)
            case Anchors():
                if self._recovery is not None:
                    self._recovery.record_anchors(member, message)
            case _:
                self._messages.handle(member, message)

    def _on_bulk_progress(self, event: BulkProgress) -> None:
        member = self.roster.by_session(event.session)
        if member is None:
            return
        self._values_receiver.record_progress(event.session)
        self._incoming.record_progress(member)
        if member.present:
            self.roster.record_sign(member)
        if member.state is not MemberState.ENDED:  # Bytes may be the first sign of a learner that was suspended.
            self.finish.extend_for_transfer()

    def _record_sign(self, member: Member) -> None:
        """Record a sign of life.

        If the member was silent for the liveness timeout on an open stream, send the messages that it missed.
        """
        was_away = member.state is MemberState.AWAY
        self.roster.record_sign(member)
        if was_away and member.present:
            self.slots.send_pace(member)
            self.fragments.send_all(member)
            self.finish.send_phase(member)

    # ------------------------------------------------------------ shards

    @property
    def _values_receiver(self) -> Recovery | Seeding:
        """The part that receives whole fragments from learners."""
        return self._seeding if self._recovery is None else self._recovery

    def _on_shard_event(self, event: ShardAnswer | FromShard | ShardLost | ShardBack | ShardSilence) -> None:
        match event:
            case FromShard():
                self._on_shard_answer(event.event, event.shard)
            case ShardLost():
                self._on_shard_lost(event)
            case ShardSilence():
                self.shards.record_silence(event.shard, is_silent=event.is_silent)
            case ShardBack():
                self._on_shard_back(event)
            case _:
                self._on_shard_answer(event, shard=0)

    def _on_shard_answer(self, answer: ShardAnswer, shard: int) -> None:
        match answer:
            case ContributionArrived():
                self._incoming.record_arrival(answer, shard)
            case MergeDone():
                self.slots.merging.record_answer(answer, shard)
            case ValuesArrived():
                self._values_receiver.record_arrival(answer, shard)
            case Saved():
                self._checkpoints.record_saved(answer, shard)
            case SaveFailed():
                self._checkpoints.record_failure(answer)
            case Pruned():
                self._checkpoints.record_pruned(answer, shard)
            case Loaded():
                if self._recovery is not None:
                    self._recovery.record_loaded(answer, shard)
            case _:
                assert_never(answer)

    def _on_shard_lost(self, event: ShardLost) -> None:
        """Handle the loss of a shard. All parts of a fragment must have one version, so all shards recover together."""
        self.shards.mark_offline(event.shard)
        already_merged = self.slots.merging.shard_lost(event.shard)
        self._incoming.shard_lost(event.shard, already_merged)
        self._recover_values()

    def _on_shard_back(self, event: ShardBack) -> None:
        """Request the missing contributions again once all shards are online."""
        self.shards.mark_online(event.shard)
        if not self.shards.away:
            self._incoming.request_again()
