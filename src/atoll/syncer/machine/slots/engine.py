"""Opens and closes slots.

A slot reaches its *quorum* when enough learners have trained the steps that it covers. It then waits for others during
a *grace window*, and closes. Whatever was announced for it by then takes part.

For example, with 4 fragments and an interval of 32 steps, each slot covers 8 steps. Slot 5 merges the same fragment as
slot 1, one *round* later, and has a quorum of two once two learners have trained 40 steps. If links are slow, a
*stretch* of 2 makes each slot cover 16 steps.

Later slots proceed while earlier ones wait for their bytes (collecting.py) or are merged (merging.py).
"""

from collections.abc import Mapping

from atoll.common.state_machine import YOUNG
from atoll.method.outer_step import OuterRates
from atoll.plan.changes import apply_changes
from atoll.protocol.config import with_changes
from atoll.protocol.messages import Finishing, Pace, Progress, SessionId
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import QuorumLine, RunState
from atoll.storage.tape.states import Phase
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.contributions import Contribution
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.learners.outcomes import Outcomes
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.model.shards import Shards
from atoll.syncer.machine.slots import rules
from atoll.syncer.machine.slots.collecting import Collecting
from atoll.syncer.machine.slots.merging import Merging
from atoll.syncer.machine.slots.progress import COSTLY_ROUNDS, RunProgress
from atoll.syncer.machine.slots.slot import Slot, SlotCause, SlotState, SlotTimes, closed_line, slot_line
from atoll.syncer.machine.slots.timing import SlotTiming
from atoll.syncer.machine.slots.traffic import TrafficControl
from atoll.syncer.machine.weights.screening import Screening

MERGE_STATES = (SlotState.WAITING, SlotState.MERGING, SlotState.COMMITTING)
SAME_LEARNER_ROUNDS = 2


def _has_announced(member: Member, number: int) -> bool:
    """Return whether a learner has an open contribution to slot `number` or a later slot."""
    return any(contribution.announce.slot >= number for contribution in member.open.values())


class _SoleContributorWatch:
    """Logs a notice if a single learner fills slot after slot while others are ready."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._session: SessionId | None = None
        self._slots_in_a_row = 0

    def record_close(self, slot: Slot) -> None:
        """Count the participants of a regular slot."""
        sessions = {contribution.session for contribution in slot.participants}
        if len(sessions) != 1 or len(self._roster.ready()) < 2:
            self._slots_in_a_row = 0
            return
        [session] = sessions
        if session != self._session:
            self._session = session
            self._slots_in_a_row = 0
        self._slots_in_a_row += 1
        config = self._ctx.config
        if self._slots_in_a_row == SAME_LEARNER_ROUNDS * config.usual_stretch * config.fragments:
            self._ctx.notice(
                f"learner {session.name} alone filled the last {self._slots_in_a_row} slots although others are "
                "ready; check their links and step times in `atoll status`"
            )


class SlotEngine:
    """Decides when slots reach their quorum, close and stop collecting."""

    def __init__(
        self,
        ctx: Context,
        roster: Roster,
        fragments: CommittedFragments,
        outcomes: Outcomes,
        shards: Shards,
        screening: Screening,
    ) -> None:
        config = ctx.config
        self._ctx = ctx
        self._config = config
        self._roster = roster
        self._fragments = fragments
        self.reached = 0
        """The newest slot that reached its quorum."""
        self.trained_slot = 0
        """The newest slot that learners trained for. Later ones only merge the work of learners that have left."""
        self.closed = 0
        """The newest slot that has closed."""
        self.last = config.slots_in(ctx.plan.length)
        """The last regular slot of the run. The final round follows it."""
        self.live: dict[int, Slot] = {}
        """Unsettled slots by number."""
        self.merging = Merging(ctx, self.live, roster, fragments, outcomes, shards, screening)
        self.progress = RunProgress(ctx, roster, self.merging.backlog)
        self._traffic = TrafficControl(ctx, roster, self.progress)
        self._review_after = 0
        """The slot after which step times are reliable enough to adjust the traffic."""
        self._closed_progress = 0.0
        """Progress at the newest closed slot."""
        self.pausing = False
        """Whether no new slot may open, because the syncer is about to exit."""
        self.is_flushing = False
        """Whether the learners stop for a pause, and upload their unmerged work."""
        self._without_quorum: list[Member] | None = None
        """The result of `Roster.ready` at the last check that found no quorum.

        While the roster returns this same list, the check is skipped. A change of a clock or a setting resets it to
        None.
        """
        self._timing = SlotTiming(ctx, roster)
        self.collecting = Collecting(ctx, roster, outcomes, shards, self._timing)
        self._sole_contributor = _SoleContributorWatch(ctx, roster)

    def restore(self, run_state: RunState) -> None:
        """Restore the slots after a restart of the syncer.

        Slots that had begun were never committed, so they are recorded as empty. Their numbers are not reused.
        """
        self._ctx.live_config = with_changes(self._config, run_state.changes)
        self.last = self._slot_limit(run_state.reached, run_state.progress) if run_state.last < 0 else run_state.last
        self.reached = min(run_state.reached, self.last)
        self.closed = self.reached
        self.trained_slot = self.reached
        self.progress.done = run_state.progress
        self._closed_progress = run_state.progress
        self.progress.steps = run_state.steps
        self.progress.epochs = run_state.epochs
        if run_state.phase != Phase.WAITING:
            self.progress.begun = True
        self.merging.backlog.restore(self.reached, run_state.adoption)
        self._review_after = self.reached + YOUNG  # Reports that were queued distort the first step times.
        for number in run_state.unsettled:
            if number <= self.last:
                slot = Slot(number, self._config.fragment_of(number))
                version = self._fragments.version(slot.fragment)
                self._ctx.write(slot_line(slot, version, version, self._ctx.now_ns))

    def tune(self, changes: Mapping[str, int | float]) -> None:
        """Change the settings for slots that have no quorum yet. Raises ConfigError for invalid changes."""
        old = self.progress.length
        self._ctx.live_config, self._ctx.plan = apply_changes(self._ctx.live_config, self._ctx.plan, changes)
        self._without_quorum = None
        length = self.progress.length
        if length != old:
            self.progress.done = old.rescaled(self.progress.done, length)
            self._closed_progress = old.rescaled(self._closed_progress, length)
            self.last = self._slot_limit(self.reached, self.progress.done)
            self.progress.drop_readings()

    def begin_at(self, progress: float) -> None:
        """Begin at the progress of earlier training."""
        self._without_quorum = None
        self.progress.done = progress
        self._closed_progress = progress
        self.last = self._slot_limit(self.reached, progress)

    def _slot_limit(self, slot: int, progress: float) -> int:
        """Return the highest possible regular slot. A run whose end is not decided has at least one more."""
        return max(slot + 1, self._config.slot_limit(slot, progress, self._ctx.plan.length))

    # ------------------------------------------------------------ state

    @property
    def interval_ns(self) -> int:
        """Expected time between two closings; 0 before the second one."""
        return self._timing.interval_ns

    @property
    def settled(self) -> bool:
        """Whether no slot is in progress."""
        return not self.live

    def _rates(self) -> OuterRates:
        """Return the outer learning rate and momentum. A value that the user has not set is AUTO_RATE."""
        return OuterRates(self._ctx.live_config.outer_lr, self._ctx.live_config.outer_momentum)

    # ------------------------------------------------------------ pace and quorum

    def begin(self) -> None:
        """Tell the learners that they may start training."""
        if not self.progress.begun:
            self.progress.begun = True
            for member in self._roster.present():
                member.pace.restart_step(self._ctx.now_ns)
                self.send_pace(member)

    def count_steps(self, member: Member, new_steps: int) -> None:
        """Count the steps of a report toward the open slot."""
        self._without_quorum = None
        self.progress.count_steps(member, new_steps)
        if self.progress.votes([member]):
            self._timing.record_vote()

    def answer_wait(self, member: Member) -> None:
        """Let a learner go on if it has stopped at an end that the run has not reached (R33)."""
        if not (self.is_flushing or self.pausing) and self.progress.release(member, self._timing.step_ns()):
            self.send_pace(member)

    def _count_votes(self, number: int) -> int:
        """Return how many ready learners are due for a slot.

        A learner is due once it has trained the slot's steps. In the synchronous modes, it must have announced a
        contribution instead.
        """
        ready = self._roster.ready()
        if self._config.locked:
            voters = [member for member in ready if _has_announced(member, number)]
            return len(voters)
        return len(self.progress.votes(ready))

    def try_quorum(self) -> bool:
        """Move the open slot to grace if it has its quorum. Return whether anything changed."""
        number = self.reached + 1
        ready = self._roster.ready()
        if self.pausing or number > self.last or not ready or ready is self._without_quorum:
            return False
        if self.is_backed_up(self._config.fragment_of(number)) or self._roster.expects_returns():
            return False
        needed = self._timing.quorum_size()
        if self._count_votes(number) < needed and not self.progress.is_complete(self._timing.step_ns):
            self._without_quorum = None if self._config.locked else ready
            return False
        self._open_grace(number, needed)
        self.trained_slot = number
        return True

    def close_without_quorum(self) -> None:
        """Open and close the next slot, which contains no steps (last_work.py)."""
        number = self.reached + 1
        self._open_grace(number, needed=0)
        self._close(self.live[number], ReasonCode.PAUSING)

    def is_backed_up(self, fragment: int) -> bool:
        """Return whether this fragment is lost or still being merged, because merges are slow or the store fails.

        Its next slot then waits, which limits the number of slots in progress.
        """
        is_merging = any(slot.fragment == fragment and slot.state in MERGE_STATES for slot in self.live.values())
        return is_merging or not self._fragments.is_served(fragment)

    def _open_grace(self, number: int, needed: int) -> None:
        """Start the grace window of the open slot, and end that of the previous one.

        `needed` is the size of the quorum, or 0 if the slot only merges the work of learners that have left.
        """
        previous = self.live.get(self.reached)
        if previous is not None and previous.state is SlotState.GRACE:
            self._close(previous, ReasonCode.NEXT_QUORUM)
        first_vote_ns = self._timing.record_quorum()
        slot = Slot(
            number,
            self._config.fragment_of(number),
            SlotTimes(quorum_ns=self._ctx.now_ns, grace_ns=self._timing.grace_ns()),
            rates=self._rates(),
            bits=self._ctx.traffic.bits,
            stretch=self.progress.stretch if needed else 1,  # A slot without a quorum contains no steps.
        )
        slot.move(SlotCause.QUORUM)
        self.live[number] = slot
        self.reached = number
        self._advance_progress(slot, needed)
        self._write_quorum(slot, needed, first_vote_ns)
        step_ns = self._timing.quorum_step_ns()
        if self._review_after < number < self.last and step_ns is not None:
            self._traffic.review(number + 1, step_ns)

    def _advance_progress(self, slot: Slot, needed: int) -> None:
        """Count a slot's steps toward the run's length, and update the run's last slot.

        If the learners have trained at least a round more than the slot covers, there was an outage without merges.
        """
        trained_slots = self.progress.move_to_quorum(slot.number, needed, self._timing.step_ns())
        slot.progress = self.progress.done
        unmerged_slots = trained_slots - slot.stretch if needed else 0
        unmerged_steps = unmerged_slots * self._config.slot_steps
        round_slots = slot.stretch * self._config.fragments
        if unmerged_slots >= COSTLY_ROUNDS * round_slots:
            self.progress.report_outage(unmerged_steps, self._closed_progress)
        if self.progress.done >= 1:
            self.last = slot.number
            # Learners would train beyond a budget, and the final round merges all their work anyway.
            if self._ctx.plan.length.tokens:
                slot.times.grace_ns = 0
        elif not needed:  # This slot contains no steps, so the run needs one more.
            self.last = max(self.last, self._slot_limit(slot.number, self.progress.done))

    def _write_quorum(self, slot: Slot, needed: int, first_vote_ns: int) -> None:
        line = QuorumLine(
            now_ns=self._ctx.now_ns,
            slot=slot.number,
            needed=needed,
            ready=len(self._roster.ready()),
            first_ns=first_vote_ns,
            grace_ns=slot.times.grace_ns,
            step_ns=self._timing.step_ns(),
            quorum_wait_ns=int(self._timing.quorum_wait_ns.get()),
            sync_ns=int(self._timing.commit_wait_ns.get()),
            progress=self.progress.done,
            stretch=slot.stretch,
            steps=self.progress.steps,
        )
        # Learners stop training after the last slot, so the next syncer must end with the same one.
        self._ctx.write(line, sync=slot.number == self.last)

    def _contribution_to(self, member: Member, number: int) -> Contribution | None:
        """Return the member's open contribution to slot `number`, if there is one."""
        contribution = member.open.get(self._config.fragment_of(number))
        if contribution is not None and contribution.announce.slot == number:
            return contribution
        return None

    def try_close(self) -> bool:
        """Close the slot in grace if its window is over or every ready learner has announced.

        Return whether it closed.
        """
        slot = self.live.get(self.reached)
        if slot is None or slot.state is not SlotState.GRACE:
            return False
        ready = self._roster.ready()
        if ready and all(self._contribution_to(member, slot.number) is not None for member in ready):
            self._close(slot, ReasonCode.ALL_ANNOUNCED)
            return True
        if self._ctx.now_ns >= slot.times.grace_end_ns:
            self._close(slot, ReasonCode.GRACE_OVER if slot.times.grace_ns else ReasonCode.NO_GRACE)
            return True
        # No later slot ends the last window, which is long if only a small site was ready when it began.
        if slot.number == self.last and ready and self._count_votes(self.last + 1) >= self._timing.quorum_size():
            self._close(slot, ReasonCode.NEXT_QUORUM)
            return True
        return False

    # ------------------------------------------------------------ closing and collecting

    def open_final(self) -> None:
        """Open one slot per fragment for the final round, except those that were settled before a restart."""
        for number in range(self.last + 1, self.last + self._config.fragments + 1):
            fragment = self._config.fragment_of(number)
            if self._fragments[fragment].settled_slot >= number:
                continue
            slot = Slot(
                number, fragment, SlotTimes(quorum_ns=self._ctx.now_ns), is_final_round=True, rates=self._rates()
            )
            slot.move(SlotCause.FINAL_ROUND)
            self.live[number] = slot

    def close_final(self, reason: ReasonCode) -> None:
        """Close the slots of the final round."""
        for slot in sorted(self.live.values(), key=lambda slot: slot.number):
            if slot.state is SlotState.FINAL:
                self._close(slot, reason)

    def _close(self, slot: Slot, reason: ReasonCode) -> None:
        """Close a slot: the contributions announced so far take part, and no later one does."""
        now_ns = self._ctx.now_ns
        participants = []
        for member in self._roster.with_settling():
            for contribution in member.open.values():
                if rules.takes_part(contribution.announce.slot, slot.number):
                    participants.append(contribution)
        slot.participants = sorted(participants, key=lambda contribution: contribution.id)
        is_regular = slot.state is SlotState.GRACE
        slot.move(SlotCause.CLOSED)
        slot.times.closed_ns = now_ns
        slot.ready = tuple(self._roster.ready())
        self.closed = max(self.closed, slot.number)
        self._ctx.write(closed_line(slot, Reason(reason), len(self._roster.present())))
        if is_regular:
            self._timing.record_close(slot)
            self._closed_progress = self.progress.done
            self._announce_pace(slot)
            self._sole_contributor.record_close(slot)

    def _announce_pace(self, slot: Slot) -> None:
        """Notify all learners that a slot has closed, and how much of its grace window was left."""
        slack_ns = max(0, slot.times.grace_end_ns - self._ctx.now_ns)
        for member in self._roster.reachable():
            self._send_pace(member, slot.number, slack_ns)
            if slot.number == self.last:
                self._ctx.send(member.stream, Finishing(slot.number))

    def commit_done(self, number: int) -> None:
        """Apply the commit of a slot, and record how long its merge and commit took."""
        slot = self.merging.commit_done(number)
        self._traffic.record_commit(slot)
        self._timing.record_commit(slot)

    def send_pace(self, member: Member) -> None:
        """Send the newest closed slot to a member that may have missed it."""
        self._send_pace(member, self.closed, 0)

    def send_share(self, member: Member) -> None:
        """Send a member its new share of the batch. That changes its step time, and so may change the quorum."""
        self._without_quorum = None
        self.send_pace(member)

    def _send_pace(self, member: Member, slot: int, slack_ns: int) -> None:
        age_ns = self._ctx.now_ns - member.pace.echo_at_ns
        progress = self.progress_for(member)
        stretch = self._ctx.traffic.stretch
        keeps_late_work = self._ctx.live_config.keeps_late_work(len(self._roster), self._ctx.plan.length)
        pace = Pace(slot, self.interval_ns, slack_ns, member.pace.echo_ns, age_ns, progress, stretch, keeps_late_work)
        self._ctx.send(member.stream, pace)

    def progress_for(self, member: Member) -> Progress:
        """Return the progress at the newest closed slot."""
        return self.progress.message(member, self._closed_progress)

    def next_deadline_ns(self) -> int | None:
        """Return when a slot may next change because of time alone."""
        deadlines = []
        for slot in self.live.values():
            if slot.state is SlotState.GRACE:
                deadlines.append(slot.times.grace_end_ns)
            elif slot.state is SlotState.COLLECTING:
                deadlines.extend(self.collecting.deadlines_ns(slot))
        return min((deadline for deadline in deadlines if deadline > self._ctx.now_ns), default=None)
