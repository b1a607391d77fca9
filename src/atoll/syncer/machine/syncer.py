"""The syncer's state machine: dispatches every event to the parts below.

intake/ accepts learners and contributions, and learners/ tracks their state. slots/ schedules merges, and weights/
weights their inputs and finds faulty learners. model/ tracks committed versions and shards. lifecycle/ handles version
0, checkpoints and the end of the run, and recovery/ restores a lost model. This file handles sessions and the remaining
messages of learners, and has the loop that advances every part until nothing changes.
"""

from __future__ import annotations

from typing import assert_never

from atoll.common.state_machine import SetTimer, Wake
from atoll.protocol.config import LEARNERS_MAX, RunConfig
from atoll.protocol.file_messages import FilesRequest
from atoll.protocol.messages import (
    Anchors,
    Announce,
    Counters,
    Declare,
    Heartbeat,
    Hello,
    Leave,
    Refuse,
    Replaced,
    Report,
    RowsRequest,
    Welcome,
)
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.sites import site_of_name
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import (
    CheckpointLine,
    ClockJumpLine,
    GrantLine,
    MetricsLine,
    Record,
    RecoveredLine,
    ReportLine,
    ResumedLine,
    RunState,
    SeedLine,
    SlotLine,
)
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import (
    BulkProgress,
    ClockJumped,
    CloseStream,
    CommitDone,
    ContributionArrived,
    FromShard,
    Loaded,
    MergeDone,
    PauseRequested,
    Received,
    Saved,
    SaveFailed,
    SettingsRequested,
    ShardAnswer,
    ShardBack,
    ShardLost,
    SiteLockedOut,
    Started,
    StopConfirmed,
    StopRequested,
    StreamClosed,
    StreamOpened,
    SyncerAction,
    SyncerEvent,
    ValuesArrived,
)
from atoll.syncer.machine.intake.handshake import Handshake
from atoll.syncer.machine.intake.incoming import IncomingContributions
from atoll.syncer.machine.learners.admission import Admission
from atoll.syncer.machine.learners.data import SharedData
from atoll.syncer.machine.learners.differences import Differences
from atoll.syncer.machine.learners.files import FileLeases
from atoll.syncer.machine.learners.fleet import Fleet
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.learners.notices import show_notes, warn_of_another_base, warn_of_same_batches
from atoll.syncer.machine.learners.outcomes import Outcomes, outcome_of
from atoll.syncer.machine.learners.problems import ProblemPublisher
from atoll.syncer.machine.learners.rank_waits import RankWaits
from atoll.syncer.machine.lifecycle.checkpoints import Checkpoints
from atoll.syncer.machine.lifecycle.early_end import EarlyEnd
from atoll.syncer.machine.lifecycle.finish import Finish
from atoll.syncer.machine.lifecycle.seeding import Seeding
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.model.shards import Join, Shards, only
from atoll.syncer.machine.recovery.restore import Recovery
from atoll.syncer.machine.slots.engine import SlotEngine
from atoll.syncer.machine.weights.screening import Screening
from atoll.tensors.layout import Layout

UPLOADERS_PER_NAME = 2
PASSES_PER_TOKEN_MAX = 1000
"""Limit on reported passes over the data per token. A higher claim is false, and would end a run of epochs early."""


class Syncer:
    """The state machine of a syncer. `handle` is its only entry point.

    memory_bytes: the memory for contributions; None means unlimited. shards: the number of shards that store the
    run's bytes. join: combines the hashes of a fragment's parts into one.
    """

    def __init__(
        self,
        config: RunConfig,
        layout: Layout,
        *,
        learners_max: int = LEARNERS_MAX,
        memory_bytes: int | None = None,
        shards: int = 1,
        join: Join = only,
    ) -> None:
        assert len(layout.fragments) == config.fragments
        self._ctx = Context(config, layout)
        self._config = config
        self._layout = layout
        self.roster = Roster(self._ctx)
        self._fleet = Fleet(self._ctx, self.roster)
        self.fragments = CommittedFragments(self._ctx, self.roster)
        self._admission = Admission(self._ctx, self.roster, memory_bytes)
        outcomes = self._outcomes = Outcomes(self._ctx, self.roster, self._admission)
        self.shards = Shards(self._ctx, shards, join)
        self._screening = Screening(self._ctx, self.roster, self._fleet)
        self.slots = SlotEngine(self._ctx, self.roster, self.fragments, outcomes, self.shards, self._screening)
        self._checkpoints = Checkpoints(self._ctx, self.roster, self.slots, self.shards)
        self.finish = Finish(self._ctx, self.roster, self.fragments, outcomes, self.slots, self._checkpoints)
        self._early_end = EarlyEnd(self._ctx, self.roster, self.slots, self.finish, self.fragments, self._checkpoints)
        self._first_batches: dict[int, str] = {}
        self._shown_notes: set[str] = set()
        self._handshake = Handshake(config, layout, self.roster, self.finish, learners_max)
        self._seeding = Seeding(self._ctx, self.roster, self._checkpoints, self._expel, self.shards)
        self._recovery: Recovery | None = None
        self._incoming = IncomingContributions(
            self._ctx,
            self.roster,
            self.fragments,
            self._admission,
            outcomes,
            self.shards,
            self.slots,
            self.finish,
        )
        self.data = SharedData(self._ctx, self.roster)
        self._files = FileLeases(self._ctx, self.roster)
        self._differences = Differences(self._ctx, self.roster)
        self._rank_waits = RankWaits(self._ctx)
        self._problems = ProblemPublisher(self._ctx, self.roster)
        self._timer_ns: int | None = None

    @property
    def ended(self) -> bool:
        """Whether the machine ignores all events: the run is over, paused, or about to be rolled back."""
        rolled_back = self._recovery is not None and self._recovery.rolled_back
        return self.finish.phase == "over" or self._early_end.paused or rolled_back

    def handle(self, event: SyncerEvent, *, now_ns: int) -> list[SyncerAction]:
        """Process one event at monotonic time `now_ns`; return the actions to carry out, in order."""
        self._ctx.begin(now_ns)
        if not self.ended:
            self._dispatch(event)
            self._advance()
        return self._ctx.take()

    def _dispatch(self, event: SyncerEvent) -> None:
        match event:  # the most frequent cases come first
            case Received():
                self._on_received(event)
            case BulkProgress():
                self._on_bulk_progress(event)
            case Wake():
                pass
            case FromShard():
                self._on_shard_answer(event.event, event.shard)
            case CommitDone():
                self._on_commit_done(event.record)
            case StreamOpened():
                self._on_stream_opened(event)
            case StreamClosed():
                self.roster.detach(event.stream)
            case ShardLost():
                self._on_shard_lost(event)
            case ShardBack():
                self._on_shard_back(event)
            case SettingsRequested():
                self.finish.change(event)
                self._screening.follow_settings()
            case SiteLockedOut():
                self._lock_out(event)
            case StopConfirmed():
                self.roster.confirm_stop(event.session)
            case StopRequested():
                self.finish.stop()
            case PauseRequested():
                self._early_end.pause()
            case ClockJumped():
                self._on_clock_jumped(event)
            case Started():
                self._on_started(event)
            case _:
                self._on_shard_answer(event)

    # ------------------------------------------------------------ the loop

    def _advance(self) -> None:
        self.roster.expire()
        for member in self.roster.overdue_uploaders():
            self._end_session(member, member.end_reason)
        if self._recovery is not None:
            self._recovery.advance()
        elif not self.fragments.seeded and not self.ended:
            self._seeding.advance()
        while not self.ended and (self._advance_once() or self._early_end.advance()):
            pass
        if self.fragments.seeded and not (self.fragments.lost or self.slots.pausing or self.ended):
            self._checkpoints.advance()
        if not self.ended:
            self._rank_waits.advance()
            self._problems.publish_changes()
        self._set_timer()

    def _advance_once(self) -> bool:
        changed = self.finish.try_start()
        if self.finish.phase == "running":
            changed |= self.slots.try_close()
            changed |= self.slots.try_quorum() or self.slots.merge_handed_over()
        for slot in sorted(self.slots.live.values(), key=lambda s: s.number):
            changed |= self.slots.try_collect(slot)
            changed |= self.slots.merging.try_merge(slot)
        changed |= self.finish.advance()
        return changed | self._admission.review()

    def _set_timer(self) -> None:
        deadlines = [
            self.roster.next_deadline_ns(),
            self.slots.next_deadline_ns(),
            self.finish.next_deadline_ns(),
            self._early_end.next_deadline_ns(),
            self._seeding.next_deadline_ns(),
            self._checkpoints.next_deadline_ns(),
            None if self._recovery is None else self._recovery.next_deadline_ns(),
        ]
        wanted = min((d for d in deadlines if d is not None and d > self._ctx.now_ns), default=None)
        if wanted is not None and wanted != self._timer_ns:
            self._ctx.act(SetTimer(wanted))
        self._timer_ns = wanted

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
        if event.standing is not None:
            self._resume_run(event.standing)
        for shard in event.missing_shards:
            self.shards.lost(shard)

    def _resume_run(self, standing: RunState) -> None:
        """Continue the run after a restart of the syncer. Averages of waits and steps start again."""
        self._ctx.data = DataLedger(standing.data)
        self._ctx.rollbacks = standing.rollbacks
        self._ctx.fleet = standing.fleet
        self.roster.ended_tokens = standing.ended_tokens
        self._ctx.traffic = standing.traffic or self._ctx.traffic
        reached = standing.reached if standing.last < 0 else min(standing.reached, standing.last)
        self._ctx.write(ResumedLine(self._ctx.now_ns, self.roster.term, reached))
        committed = self._ctx.committed
        if committed.model():
            self.fragments.restore(standing, reached)
        for known in standing.sessions:
            works = [committed.merged(index).get(known.session) for index in range(len(committed.model()))]
            merged = {index: work for index, work in enumerate(works) if work is not None}
            outcomes = {line.id.fragment: outcome_of(line) for line in known.outcomes}
            self.roster.restore(known, merged, outcomes, reached)
        self.slots.restore(standing)
        self.finish.restore(standing)
        self._screening.follow_settings()
        self._lose_values()

    def _lose_values(self) -> None:
        """Start a new recovery, or restart the seeding if version 0 is not committed yet."""
        if not self.fragments.seeded:
            self._checkpoints.cancel()
            self._seeding.drop()
            return
        if self._recovery is not None:
            self._recovery.end()
        parts = self.roster, self.fragments, self._checkpoints, self.shards, self.slots, self.finish, self._outcomes
        self._recovery = Recovery(self._ctx, *parts)

    def _on_commit_done(self, record: Record) -> None:
        self._ctx.commit_done(record)
        match record:
            case SlotLine():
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
        if not self._seeding.committed():
            self._lose_values()
        for index in range(self._config.fragments):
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
        if refusal is not None:
            self._ctx.send(event.stream, refusal)
            self._ctx.act(CloseStream(event.stream))
            return
        if (member := self._handshake.resumed(event.hello)) is not None:
            self._resume(member, event)
        else:
            self._admit(event)

    def _admit(self, event: StreamOpened) -> None:
        """Start a new session. It replaces an older one of this name that is disconnected or has timed out."""
        name = event.hello.name
        old = self.roster.by_name(name)
        if old is not None:
            self._end_session(old, Reason(ReasonCode.REPLACED), Replaced(f"another learner joined as {name!r}"))
        elif len(self.roster) >= self._handshake.learners_max:
            oldest = self.roster.longest_away()
            self._end_session(oldest, Reason(ReasonCode.NO_PLACE))
        member = self.roster.grant(name, event.stream, self.slots.reached, self.slots.progress.steps)
        self._ctx.write(GrantLine(self._ctx.now_ns, member.session), sync=True)
        self._welcome(member, event.hello, resumed=False)

    def _resume(self, member: Member, event: StreamOpened) -> None:
        if member.stream is not None:
            self._ctx.act(CloseStream(member.stream))
        self.roster.attach(member, event.stream)
        self._welcome(member, event.hello, resumed=True)

    def _welcome(self, member: Member, hello: Hello, *, resumed: bool) -> None:
        member.weights = hello.weights
        member.model_settings = hello.extra
        self._seeding.check_for_unused_checkpoint(member)
        self._ctx.send(
            member.stream,
            Welcome(
                member.session.generation,
                self.roster.term,
                resumed,
                tuple(self._config.to_dict().items()),
                self.slots.closed,
                self.slots.interval_ns,
                self.finish.phase,
                self.fragments.newest_merged(member.session),
                () if resumed else tuple((tensor.name, tensor.value) for tensor in self._layout.constants),
                shards=self.shards.count,
                progress=self.slots.progress_for(member),
            ),
        )
        self._problems.send_to(member)
        self._seeding.resend_request(member)
        if self._recovery is not None:
            self._recovery.connected(member)
        self.fragments.send_all(member)
        self.finish.send_phase(member)

    def _end_session(self, member: Member, reason: Reason, message: Replaced | Refuse | None = None) -> None:
        """End a session and its incomplete contributions. Complete ones are still merged."""
        stream = member.stream
        self._incoming.abandon(member, reason)
        if stream is not None:
            if message is not None:
                self._ctx.send(stream, message)
            self._ctx.act(CloseStream(stream))
        self.roster.end(member, reason)

    def _lock_out(self, event: SiteLockedOut) -> None:
        """End the sessions of a site whose ticket is no longer valid, and drop its unmerged contributions (R35)."""
        reason = Reason(ReasonCode.LOCKED_OUT)
        for member in self.roster.with_open():
            if site_of_name(member.session.name) == event.site:
                self._incoming.drop(member, reason)
                if member.state != "ended" or member.uploading:
                    self._end_session(member, reason, Refuse("ticket", f"ticket: {event.message}"))

    def _expel(self, member: Member, reason: str) -> None:
        """End the session of a peer that broke the protocol. It may ask for a new one."""
        self._ctx.notice(f"learner {member.session.name} was evicted: {reason}")
        self._fleet.evicted(member)
        message = Refuse("evicted", f"the syncer evicted this learner: {reason}")
        self._end_session(member, Reason(ReasonCode.EVICTED, reason), message)

    # ------------------------------------------------------------ messages

    def _on_received(self, event: Received) -> None:
        member = self.roster.by_stream(event.stream)
        if member is None:
            return
        message = event.message
        if not isinstance(
            message, Heartbeat | Report | Announce | Declare | Leave | RowsRequest | FilesRequest | Anchors
        ):
            self._expel(member, f"unexpected message {type(message).__name__}")
            return
        self._record_sign(member)
        if member.uploading and not isinstance(message, Announce | Leave):
            return
        match message:
            case Heartbeat():
                self.roster.advance(member, message.steps, message.waiting)
                self._rank_waits.receive(member, message)
                self._seeding.reassure(member, has_model=self.fragments.seeded and not self.fragments.lost)
            case Report():
                self._on_report(member, message)
            case Announce():
                self._on_announce(member, message)
            case Declare():
                member.declared = True
            case Leave():
                self._on_leave(member, message)
            case RowsRequest():
                if fault := self.data.requested(member, message):
                    self._expel(member, fault)
            case FilesRequest():
                if fault := self._files.requested(member, message):
                    self._expel(member, fault)
            case Anchors():
                if self._recovery is not None:
                    self._recovery.answered(member, message)
            case _:
                assert_never(message)

    def _on_bulk_progress(self, event: BulkProgress) -> None:
        member = self.roster.by_session(event.session)
        if member is None:
            return
        (self._recovery or self._seeding).moved(event.session)
        self._incoming.moved(member)
        if member.present:
            self.roster.record_sign(member)
        if member.state != "ended":  # bytes may be the first sign of a learner that was suspended
            self.finish.moved()

    def _record_sign(self, member: Member) -> None:
        """Record a sign of life.

        If the member was silent for the liveness timeout on an open stream, send the messages that it missed.
        """
        silent = member.state == "away"
        self.roster.record_sign(member)
        if silent and member.present:
            self.slots.send_pace(member)
            self.fragments.send_all(member)
            self.finish.send_phase(member)

    def _receive(self, member: Member, counters: Counters, *, leaving: bool = False) -> bool:
        """Accept newer counters.

        A peer whose counters run backwards or do not add up is evicted, and the result is False.
        """
        fault = member.account.receive(counters, leaving=leaving)
        if fault:
            self._expel(member, fault)
        return not fault

    def _check_data(self, member: Member, counters: Counters) -> bool:
        """Refuse a learner for good if its kind of data is not the run's. Return whether it may stay."""
        fault = self._fleet.data_fault(member.session.name, counters)
        if fault:
            self._ctx.notice(fault)
            self._end_session(member, Reason(ReasonCode.OTHER_DATA), Refuse("data", fault))
        return not fault

    def _on_report(self, member: Member, message: Report) -> None:
        if not self.fragments.seeded:
            self._expel(member, "it reported before version 0 was committed")
            return
        if not 0 <= message.passes <= PASSES_PER_TOKEN_MAX * (message.counters.tokens + 1):
            self._expel(member, f"it reported {message.passes:g} passes in {message.counters.tokens} tokens")
            return
        if not self._receive(member, message.counters) or not self._check_data(member, message.counters):
            return
        member.timings = message.timings
        member.link = message.link
        self.roster.time_report(member, message.sent_ns)
        self.roster.advance(member, message.counters.steps, waiting=False)
        self.fragments.follow_lr(message.lr, has_trained=member.lr > 0)
        new_steps = self.roster.reported(member, message.counters.steps)
        self._fleet.reported(member, new_steps)
        self.slots.progress.count_passes(member, message.passes)
        self.slots.tick(member, new_steps)
        self._write_report(member)
        self._ctx.write_rows(member.session, message.counters.rows)
        if message.metrics:
            self._ctx.write(MetricsLine(self._ctx.now_ns, member.session, dict(message.metrics)))
        member.frozen = message.frozen
        member.uneven = message.uneven
        member.lr = message.lr or member.lr
        show_notes(self._ctx, member, message.notes, self._shown_notes, self.roster.term)
        warn_of_same_batches(self._ctx, member, message.first_batches, self._first_batches)
        warn_of_another_base(self._ctx, self.roster, member)
        self._differences.reported(member, message.lr, self.slots.reached)

    def _write_report(self, member: Member) -> None:
        received = member.account.received
        self._ctx.write(
            ReportLine(
                self._ctx.now_ns,
                member.session,
                received.steps,
                received.tokens,
                received.loss_sum,
                member.clock,
                member.stride,
                member.passes,
                self.slots.progress.epochs,
                member.catching_up,
            )
        )

    def _on_leave(self, member: Member, message: Leave) -> None:
        if not self._receive(member, message.counters, leaving=True):
            return
        member.timings = message.timings
        if message.uploading and self.roster.ready() == [member]:
            self.slots.progress.keep_last_steps(member)
        if message.uploading and (member.uploading or self._may_upload(member)):
            self.roster.end(member, message.reason, uploading=True)
        else:
            self._end_session(
                member, message.reason, Refuse("finished", "no more work is accepted") if message.uploading else None
            )

    def _may_upload(self, member: Member) -> bool:
        """Return whether the agent of an ending session may stay connected to upload the last work."""
        names = [each.session.name for each in self.roster.uploaders()]
        has_place = names.count(member.session.name) < UPLOADERS_PER_NAME and len(names) < self._handshake.learners_max
        return has_place and self.finish.phase in ("waiting", "running", "draining")

    def _on_announce(self, member: Member, message: Announce) -> None:
        is_new = message.seq > member.newest_seq.get(message.fragment, 0)
        fault = self._incoming.announced(member, message)
        if fault:
            self._expel(member, fault)
        elif is_new:
            self._check_data(member, message.counters)

    # ------------------------------------------------------------ shards

    def _on_shard_answer(self, answer: ShardAnswer, shard: int = 0) -> None:
        match answer:
            case ContributionArrived():
                self._incoming.arrived(answer, shard)
            case MergeDone():
                self.slots.merging.answered(answer, shard)
            case ValuesArrived():
                (self._recovery or self._seeding).arrived(answer, shard)
            case Saved():
                self._checkpoints.saved(answer, shard)
            case SaveFailed():
                self._checkpoints.failed(answer)
            case Loaded():
                if self._recovery is not None:
                    self._recovery.loaded(answer, shard)
            case _:
                assert_never(answer)

    def _on_shard_lost(self, event: ShardLost) -> None:
        """Handle the loss of a shard. All parts of a fragment must have one version, so all shards recover together."""
        self.shards.lost(event.shard)
        self._incoming.shard_lost(event.shard, self.slots.merging.shard_lost(event.shard))
        self._lose_values()

    def _on_shard_back(self, event: ShardBack) -> None:
        """Request the missing contributions again once all shards are online."""
        self.shards.back(event.shard)
        if not self.shards.away:
            self._incoming.request_again()
