"""Handles a learner's messages about its training: reports, announcements, requests for data, and its Leave."""

from typing import assert_never

from atoll.protocol.data_messages import DataRequest
from atoll.protocol.messages import HIDDEN_BATCHES, Announce, Counters, Declare, Leave, RefusalKind, Refuse, Report
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import MetricsLine, ReportLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.independent_draws import record_draw, report_repeats
from atoll.syncer.machine.data.leases import DataLeases
from atoll.syncer.machine.data.same_batches import SameBatches, describe_same_batches
from atoll.syncer.machine.findings.fleet_batch import FleetBatch
from atoll.syncer.machine.findings.notices import LearnerNotices
from atoll.syncer.machine.findings.site_networks import review_site_network
from atoll.syncer.machine.findings.skipped_steps import report_skipped_steps
from atoll.syncer.machine.intake.departures import Departures
from atoll.syncer.machine.intake.incoming import IncomingContributions
from atoll.syncer.machine.intake.recipes import Recipes
from atoll.syncer.machine.learners.fleet import Fleet
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.learners.translations import ChangeNotices
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.slots.engine import SlotEngine

PASSES_PER_TOKEN_MAX = 1000
"""Limit on reported passes over the data per token. A higher claim is false, and would end a run of epochs early."""

TrainingMessage = Report | Announce | Declare | Leave | DataRequest


class TrainingMessages:
    """Validates each message and passes it on. A learner that sends an invalid message is evicted.

    The handlers return a *fault*, which describes how the message breaks the protocol, or None.
    """

    def __init__(
        self,
        ctx: Context,
        roster: Roster,
        fleet: Fleet,
        fragments: CommittedFragments,
        slots: SlotEngine,
        incoming: IncomingContributions,
        departures: Departures,
        recipes: Recipes,
    ) -> None:
        self._ctx = ctx
        self._roster = roster
        self._fleet = fleet
        self._fragments = fragments
        self._slots = slots
        self._incoming = incoming
        self._departures = departures
        self._recipes = recipes
        self._leases = DataLeases(ctx, roster)
        self._notices = LearnerNotices(ctx, roster)
        self._same_batches = SameBatches(ctx, roster)
        self._changes = ChangeNotices(ctx)
        self._fleet_batch = FleetBatch(ctx, roster)

    def handle(self, member: Member, message: TrainingMessage) -> None:
        """Process one message."""
        if isinstance(message, Report | Announce | Leave) and not self._check_step_size(member, message.counters):
            return
        match message:
            case Report():
                fault = self._on_report(member, message)
            case Announce():
                fault = self._on_announce(member, message)
            case Declare():
                member.has_announced_all = True
                fault = None
            case Leave():
                fault = self._on_leave(member, message)
            case DataRequest():
                fault = self._leases.handle_request(member, message)
            case _:
                assert_never(message)
        if fault is not None:
            self._departures.evict(member, fault)

    def _on_report(self, member: Member, report: Report) -> str | None:
        if not self._fragments.seeded:
            return "it reported before version 0 was committed"
        if not 0 <= report.passes <= PASSES_PER_TOKEN_MAX * (report.counters.tokens + 1):
            return f"it reported {report.passes:g} passes in {report.counters.tokens} tokens"
        fault = member.account.receive(report.counters)
        if fault is not None:
            return fault
        has_usable_data = self._check_data_kind(member, report.counters) and self._check_batches(member, report)
        if has_usable_data:
            self._count_steps(member, report)
            self._write_report(member, report)
            self._record_rate_and_notes(member, report)
            self._announce_changes(member)
            round_ns = self._ctx.config.fragments * self._slots.interval_ns
            review_site_network(self._ctx, member, report.site_network, round_ns)
            if report.skipped_steps:
                report_skipped_steps(self._ctx, member)
        return None

    def _count_steps(self, member: Member, report: Report) -> None:
        """Update the learner's speed and liveness, and the run's progress."""
        member.timings = report.timings
        member.link = report.link
        member.pace.record_send_time(report.sent_ns, self._ctx.now_ns, self._ctx.config.heartbeat_interval_ns)
        self._roster.record_steps(member, report.counters.steps, waiting=report.is_waiting)
        self._fragments.follow_lr(report.lr, has_trained=member.setup.lr > 0)
        new_steps = self._roster.record_report(member, report.counters.steps)
        self._fleet.record_report(member, new_steps)
        member.position.checkpoint_step = report.checkpoint_step
        self._roster.checkpoint_steps.record_report(report.checkpoint_step)
        member.data.draw = report.draw
        record_draw(self._ctx, report.draw, report.passes - member.position.passes)
        report_repeats(self._ctx, self._roster)
        self._slots.progress.count_passes(member, report.passes)
        self._slots.count_steps(member, new_steps)
        member.position.estimate = report.progress
        member.position.has_stopped = report.is_waiting
        if report.is_waiting:
            self._slots.answer_wait(member)

    def _announce_changes(self, member: Member) -> None:
        """Send a learner its new factors at once. With a small batch, the next slot may be many of its steps away."""
        has_changed = self._changes.announce(member)
        self._fleet_batch.review(self._slots.reached, has_changed=has_changed)
        if has_changed and member.pace.reported_steps:
            self._slots.send_pace(member)

    def _write_report(self, member: Member, report: Report) -> None:
        received = member.account.received
        line = ReportLine(
            self._ctx.now_ns,
            member.session,
            received.steps,
            received.tokens,
            received.loss_sum,
            member.position.clock,
            member.position.stride,
            member.position.passes,
            self._slots.progress.epochs,
            member.pace.catching_up,
            report.checkpoint_step,
            report.lr,
            report.delay,
        )
        self._ctx.write(line)
        if report.metrics:
            self._ctx.write(MetricsLine(self._ctx.now_ns, member.session, dict(report.metrics)))

    def _record_rate_and_notes(self, member: Member, report: Report) -> None:
        """Record the learner's rate and the kind of its batches, and show its warnings."""
        if report.lr:
            member.setup.lr = report.lr
        self._recipes.record_lr(member, report.lr)
        member.data.may_be_skewed = report.uneven
        self._notices.show_notes(member, report.notes)

    def _on_announce(self, member: Member, announce: Announce) -> str | None:
        if not all(map(self._ctx.constants.fits, announce.constants)):
            return "it announced values for no integer tensor of the model"
        is_new = announce.seq > member.history.newest_seq.get(announce.fragment, 0)
        fault = self._incoming.handle_announce(member, announce)
        is_accepted = fault is None and is_new and self._check_data_kind(member, announce.counters)
        if is_accepted and not self._roster.is_excluded(member):
            for part in announce.constants:
                self._ctx.constants.write(part)
        return fault

    def _on_leave(self, member: Member, leave: Leave) -> str | None:
        fault = member.account.receive(leave.counters, leaving=True)
        if fault is not None:
            return fault
        member.timings = leave.timings
        self._leases.record_last_offsets(member, leave.read)
        if leave.uploading and self._roster.ready() == [member]:
            self._slots.progress.keep_last_steps(member)
        self._departures.leave(member, leave)
        return None

    def _check_step_size(self, member: Member, counters: Counters) -> bool:
        """Return whether a learner's new steps fit the plan. If not, end its session before they count."""
        refusal = self._fleet.check_step_size(member.session.name, member.account.received, counters)
        if refusal is not None:
            self._refuse_data(member, Reason(ReasonCode.OTHER_UNIT), refusal)
        return refusal is None

    def _check_data_kind(self, member: Member, counters: Counters) -> bool:
        """Return whether a learner has the run's kind of data. If not, end its session."""
        refusal = self._fleet.check_data_kind(member.session.name, counters)
        if refusal is not None:
            self._refuse_data(member, Reason(ReasonCode.OTHER_DATA), refusal)
        return refusal is None

    def _check_batches(self, member: Member, report: Report) -> bool:
        """Return whether a learner has batches of its own. If not, end its session."""
        original = self._same_batches.find_original(member, report)
        if original is not None:
            doubt = ", as far as Atoll can see" if report.first_batches == HIDDEN_BATCHES else ""
            reason = Reason(ReasonCode.SAME_BATCHES, f"as {original}{doubt}")
            text = describe_same_batches(member.session.name, f"learner {original}", report.first_batches)
            self._refuse_data(member, reason, text)
        return original is None

    def _refuse_data(self, member: Member, reason: Reason, text: str) -> None:
        self._ctx.notice(text)
        self._departures.end_session(member, reason, Refuse(RefusalKind.DATA, text))
