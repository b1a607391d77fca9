"""The syncer's state machine: dispatches every event to the parts below.

The parts are members (members.py), contributions and their outcomes (incoming.py, outcomes.py), fragments
(fragments.py), version 0 (seeding.py), slots (slots.py, merging.py) and the phases of the run (finish.py). handshake.py
decides who may join, fleet.py compares unequal learners, and screening.py finds faulty ones. This file handles sessions
and the remaining messages of learners, and has the loop that advances every part until nothing changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never

from atoll.common.state_machine import SetTimer, Wake
from atoll.protocol.config import LEARNERS_MAX, RunConfig
from atoll.protocol.messages import (
    Announce,
    Counters,
    Declare,
    Heartbeat,
    Leave,
    Outcome,
    Refuse,
    Replaced,
    Report,
    RowsRequest,
    Welcome,
)
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.sites import site_of_name
from atoll.storage.records import (
    ClockJumpLine,
    CommittedFragment,
    GrantLine,
    MetricsLine,
    ReportLine,
    ResumedLine,
    RunState,
)
from atoll.syncer.machine.admission import Admission
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data import SharedData
from atoll.syncer.machine.early_end import EarlyEnd
from atoll.syncer.machine.events import (
    BulkProgress,
    ClockJumped,
    CloseStream,
    CommitDone,
    ContributionArrived,
    DiskFailed,
    FromShard,
    MergeDone,
    PauseRequested,
    Received,
    SeedArrived,
    SeedStaged,
    SettingsRequested,
    ShardAnswer,
    ShardBack,
    ShardLost,
    SiteLockedOut,
    StageDone,
    Started,
    StopRequested,
    StreamClosed,
    StreamOpened,
    SyncerAction,
    SyncerEvent,
)
from atoll.syncer.machine.finish import Finish
from atoll.syncer.machine.fleet import Fleet
from atoll.syncer.machine.fragments import CommittedFragments
from atoll.syncer.machine.handshake import Handshake
from atoll.syncer.machine.incoming import IncomingContributions
from atoll.syncer.machine.members import Member, Roster
from atoll.syncer.machine.notices import warn_of_another_base, warn_of_loss_jumps, warn_of_same_data
from atoll.syncer.machine.outcomes import Outcomes
from atoll.syncer.machine.screening import Screening
from atoll.syncer.machine.seeding import Seeding
from atoll.syncer.machine.shards import Join, Shards, only
from atoll.syncer.machine.slots import SlotEngine
from atoll.tensors.layout import Layout

UPLOADERS_PER_NAME = 2
PASSES_PER_TOKEN_MAX = 1000
"""Limit on reported passes over the data per token. A higher claim is false, and would end a run of epochs early."""


class Syncer:
    """The state machine of a syncer. `handle` is its only entry point.

    memory_bytes: the memory for contributions (R27); None means unlimited. shards: the number of shards that store the
    run's bytes (R21). join: combines the hashes of a fragment's parts into one.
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
        outcomes = Outcomes(self._ctx, self.roster, self._admission)
        self.shards = Shards(self._ctx, shards, join)
        self._screening = Screening(self._ctx, self.roster, self._fleet)
        self.slots = SlotEngine(self._ctx, self.roster, self.fragments, outcomes, self.shards, self._screening)
        self.finish = Finish(self._ctx, self.roster, self.fragments, outcomes, self.slots, self.shards)
        self._early_end = EarlyEnd(self._ctx, self.roster, self.slots, self.finish)
        self._handshake = Handshake(config, layout, self.roster, self.finish, learners_max)
        self._seeding = Seeding(self._ctx, self.roster, self.fragments, self._expel, self.shards)
        self._incoming = IncomingContributions(
            self._ctx,
            self.roster,
            self.fragments,
            self._admission,
            outcomes,
            self.shards,
            self.slots,
            self.finish,
            self._seeding,
        )
        self.data = SharedData(self._ctx, self.roster)
        self._timer_ns: int | None = None

    @property
    def seeded(self) -> bool:
        """Whether version 0 is committed."""
        return self._seeding.done

    def handle(self, event: SyncerEvent, *, now_ns: int) -> list[SyncerAction]:
        """Process one event at monotonic time `now_ns`; return the actions to carry out, in order."""
        self._ctx.begin(now_ns)
        if self.finish.phase != "over" and not self._early_end.paused:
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
                self._on_commit_done(event)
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
        self.data.advance()
        self._seeding.advance()
        while self._advance_once() or self._early_end.advance():
            pass
        self._set_timer()

    def _advance_once(self) -> bool:
        if self._seeding.recovering:  # there is no model to merge into
            return self._admission.review()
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
            self.data.next_deadline_ns(),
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
        self.finish.clock_jumped(event.gap_ns)

    # ------------------------------------------------------------ start and version 0 (R22)

    def _on_started(self, event: Started) -> None:
        self.roster.term = event.term
        if event.standing is not None:
            self._resume_run(event.standing, event.committed, lost=event.lost)
        if not event.committed:
            self.fragments.begin(event.term)
            self._seeding.begin(from_file=event.has_init)

    def _on_commit_done(self, event: CommitDone) -> None:
        if event.slot:
            self.slots.commit_done(event)
        else:
            self.finish.clock_jumped(self._seeding.committed())

    def _resume_run(self, standing: RunState, committed: Sequence[CommittedFragment], *, lost: bool) -> None:
        """Continue the run after a restart of the syncer. Averages of waits and steps start again."""
        self.data.restore(standing.data)
        self._ctx.fleet, self.roster.ended_tokens = standing.fleet, standing.ended_tokens
        self._ctx.traffic = standing.traffic or self._ctx.traffic
        reached = standing.reached if standing.last < 0 else min(standing.reached, standing.last)
        self._ctx.write(ResumedLine(self._ctx.now_ns, self.roster.term, reached))
        if committed:
            self.fragments.restore(committed, standing, reached)
        if committed and not lost:
            self._seeding.mark_done()
            for index in range(self._config.fragments):
                self.fragments.publish(index)
        self.slots.restore(standing)
        if committed and lost:
            self.fragments.renew(self.roster.term)
            self._seeding.begin_recovery()
        for session in standing.sessions:
            merged = {row.fragment: dict(row.merged).get(session.session, 0) for row in committed}
            outcomes = {
                line.id.fragment: Outcome(line.id.fragment, line.id.seq, line.slot, line.outcome, line.reason)
                for line in session.outcomes
            }
            self.roster.restore(session, merged, outcomes, reached * self._config.slot_steps)
        self.finish.restore(standing)
        self._screening.follow_settings()

    # ------------------------------------------------------------ joining (R13, R14)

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
        trained = event.hello.generation > 0
        member = self.roster.grant(name, event.stream, self.slots.reached * self._config.slot_steps, trained=trained)
        self._ctx.write(GrantLine(self._ctx.now_ns, member.session), sync=True)
        self._welcome(member, resumed=False)

    def _resume(self, member: Member, event: StreamOpened) -> None:
        if member.stream is not None:
            self._ctx.act(CloseStream(member.stream))
        self.roster.attach(member, event.stream)
        self._welcome(member, resumed=True)

    def _welcome(self, member: Member, *, resumed: bool) -> None:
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
        if self.seeded:
            self.fragments.send_all(member)
        else:
            self._seeding.resend_request(member)
        self.finish.send_phase(member)

    def _end_session(self, member: Member, reason: Reason, message: Replaced | Refuse | None = None) -> None:
        """End a session and its incomplete contributions. Complete ones are still merged (R6, R14)."""
        stream = member.stream
        self._incoming.abandon(member, reason)
        if stream is not None:
            if message is not None:
                self._ctx.send(stream, message)
            self._ctx.act(CloseStream(stream))
        self.roster.end(member, reason)

    def _lock_out(self, event: SiteLockedOut) -> None:
        """End a site's sessions and drop its contributions, also those of learners that have already left (R35)."""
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
        if not isinstance(message, Heartbeat | Report | Announce | Declare | Leave | RowsRequest):
            self._expel(member, f"unexpected message {type(message).__name__}")
            return
        self._record_sign(member)
        if member.uploading and not isinstance(message, Announce | Leave):
            return
        match message:
            case Heartbeat():
                self.roster.advance(member, message.steps, message.waiting)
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
            case _:
                assert_never(message)

    def _on_bulk_progress(self, event: BulkProgress) -> None:
        member = self.roster.by_session(event.session)
        if member is None:
            return
        self._seeding.moved(event.session)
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
            if self.seeded:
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
        """Refuse a learner for good if its kind of data is not the run's (R34). Return whether it may stay."""
        fault = self._fleet.data_fault(member.session.name, counters)
        if fault:
            self._ctx.notice(fault)
            self._end_session(member, Reason(ReasonCode.OTHER_DATA), Refuse("data", fault))
        return not fault

    def _on_report(self, member: Member, message: Report) -> None:
        if not (self.seeded or self._seeding.recovering):
            self._expel(member, "it reported before version 0 was committed")
            return
        if not 0 <= message.passes <= PASSES_PER_TOKEN_MAX * (message.counters.tokens + 1):
            self._expel(member, f"it reported {message.passes:g} passes in {message.counters.tokens} tokens")
            return
        if not self._receive(member, message.counters) or not self._check_data(member, message.counters):
            return
        member.timings, member.link = message.timings, message.link
        member.echo_ns, member.echo_at_ns = message.sent_ns, self._ctx.now_ns
        self.roster.advance(member, message.counters.steps, waiting=False)
        new_steps = self.roster.reported(member, message.counters.steps)
        self._fleet.reported(member, new_steps)
        self.slots.progress.count_passes(member, message.passes)
        self.slots.tick(member, new_steps)
        self._write_report(member)
        self._ctx.write_rows(member.session, message.counters.rows)
        if message.metrics:
            self._ctx.write(MetricsLine(self._ctx.now_ns, member.session, dict(message.metrics)))
        member.batches, member.frozen = message.batches, message.frozen
        warn_of_loss_jumps(self._ctx, self.roster, member, message.loss_jump)
        warn_of_same_data(self._ctx, self.roster, member)
        warn_of_another_base(self._ctx, self.roster, member)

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
            )
        )

    def _on_leave(self, member: Member, message: Leave) -> None:
        if not self._receive(member, message.counters, leaving=True):
            return
        member.timings = message.timings
        if message.uploading and (member.uploading or self._may_upload(member)):
            self.roster.end(member, message.reason, uploading=True)
        else:
            self._end_session(
                member, message.reason, Refuse("finished", "no more work is accepted") if message.uploading else None
            )

    def _may_upload(self, member: Member) -> bool:
        """Return whether the agent of a session that ends now may stay (R41)."""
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

    # ------------------------------------------------------------ shards (R21)

    def _on_shard_answer(self, answer: ShardAnswer, shard: int = 0) -> None:
        match answer:
            case ContributionArrived():
                self._incoming.arrived(answer, shard)
            case MergeDone() | StageDone():
                self.slots.merging.answered(answer, shard)
            case DiskFailed():
                self._on_disk_failed(answer, shard)
            case SeedArrived():
                self._seeding.arrived(answer, shard)
            case SeedStaged():
                self._seeding.staged(answer, shard)
            case _:
                assert_never(answer)

    def _on_disk_failed(self, event: DiskFailed, shard: int = 0) -> None:
        if event.slot:
            self.slots.merging.answered(event, shard)
        else:
            self._seeding.disk_failed(event)

    def _on_shard_lost(self, event: ShardLost) -> None:
        """Forget the bytes that a shard had not staged."""
        self.shards.lost(event.shard)
        self._seeding.shard_lost()
        self._incoming.shard_lost(event.shard, self.slots.merging.shard_lost(event.shard))

    def _on_shard_back(self, event: ShardBack) -> None:
        """Publish the committed versions to the shard, which loads them from its disk.

        Missing contributions are requested again once all shards are online.
        """
        gap_ns = self.shards.back(event.shard)
        if self.seeded:
            for index in range(self._config.fragments):
                self.fragments.publish(index)
        if gap_ns is None:
            return
        self._seeding.shards_back()
        self.finish.clock_jumped(gap_ns)
        self._incoming.request_again()
