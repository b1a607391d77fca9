"""Opens and closes slots: pace, quorum, grace.

Later slots proceed while earlier ones collect bytes. slot.py defines a slot and its tape lines; merging.py takes over
once the bytes have arrived.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from atoll.common.state_machine import YOUNG, Average
from atoll.method.outer_step import OuterRates
from atoll.protocol.config import in_force
from atoll.protocol.messages import Finishing, Pace, Progress, SessionId
from atoll.protocol.notice_rules import is_power_of_two
from atoll.protocol.reasons import HANDOVERS, Reason, ReasonCode
from atoll.storage.tape.records import QuorumLine, RunState
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.contributions import Contribution
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.learners.outcomes import Outcomes
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.model.shards import Shards
from atoll.syncer.machine.slots import rules
from atoll.syncer.machine.slots.merging import Merging
from atoll.syncer.machine.slots.progress import COSTLY_ROUNDS, RunProgress
from atoll.syncer.machine.slots.slot import Slot, closed_line, slot_line
from atoll.syncer.machine.slots.traffic import TrafficControl
from atoll.syncer.machine.slots.tuning import tuned
from atoll.syncer.machine.weights.screening import Screening

SAME_LEARNER_ROUNDS = 2
WITHOUT_QUORUM_ROUNDS = 8
"""Rounds that may close without a quorum. Otherwise one contribution to a distant slot could end the run."""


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
        self._outcomes = outcomes
        self._shards = shards
        self.reached = 0
        """T: the newest slot that reached its quorum."""
        self._trained_slot = 0
        """The newest slot that had a quorum of learners."""
        self.closed = 0
        """The newest slot that has closed."""
        self.last = config.slots
        """N: the run ends after this slot."""
        self.progress = RunProgress(ctx, roster)
        self._traffic = TrafficControl(ctx, roster, self.progress)
        self._review_after = 0
        self._closed_progress = 0.0
        self.live: dict[int, Slot] = {}
        """Unsettled slots by number."""
        self.merging = Merging(ctx, self.live, roster, fragments, outcomes, shards, screening)
        self.pausing = False
        """Whether no new slot may open, because the syncer is about to exit."""
        self.final_deadline_ns: int | None = None
        self._first_clock_ns: int | None = None
        self._without_quorum: list[Member] | None = None
        """The ready learners that had no quorum at the last check; None once a clock has moved."""
        self._xi_quorum = Average(config.average_rate)
        self._xi_sync = Average(config.average_rate)
        self._interval = Average(config.average_rate)
        """Time between two closings, without the stretch."""
        self._closed_at_ns = 0
        self._sole: tuple[SessionId, int] | None = None
        self._memory_waits = 0
        """Number of slots that waited for memory."""

    def restore(self, standing: RunState) -> None:
        """Restore the slots after a restart of the syncer.

        Slots that had begun were never committed, so they are recorded as empty. Their numbers are not reused.
        """
        self._ctx.tuned = in_force(self._config, standing.changes)
        limit = self._config.slot_limit(standing.reached, standing.progress, self._ctx.tuned.length)
        self.last = limit if standing.last < 0 else standing.last
        self.reached = self.closed = self._trained_slot = min(standing.reached, self.last)
        self.progress.done = self._closed_progress = standing.progress
        self.progress.steps = standing.steps
        self.progress.epochs = standing.epochs
        self.progress.begun |= standing.phase != "waiting"
        self.merging.backlog.restore(self.reached, standing.adoption)
        self._review_after = self.reached + YOUNG  # reports that were queued distort the first step times
        for number in standing.unsettled:
            if number <= self.last:
                slot = Slot(number, self._config.fragment_of(number))
                version = self._fragments.version(slot.fragment)
                self._ctx.write(slot_line(slot, version, version, self._ctx.now_ns))

    def tune(self, changes: Mapping[str, int | float]) -> None:
        """Change the settings for slots that have no quorum yet. Raises ConfigError for invalid changes."""
        old = self._ctx.tuned.length
        self._ctx.tuned = tuned(self._ctx.tuned, changes)
        self._without_quorum = None
        if (length := self._ctx.tuned.length) != old:
            self.progress.done = old.rescaled(self.progress.done, length)
            self._closed_progress = old.rescaled(self._closed_progress, length)
            self.last = self._config.slot_limit(self.reached, self.progress.done, length)

    # ------------------------------------------------------------ figures

    @property
    def interval_ns(self) -> int:
        """Expected time between two closings; 0 before the second one."""
        return int(self._interval.get() * self._ctx.traffic.stretch)

    @property
    def settled(self) -> bool:
        """Whether no slot is in progress."""
        return not self.live

    def quorum_size(self) -> int:
        return self._ctx.tuned.quorum_of(len(self._roster.ready()), self._roster.behind())

    def _rates(self) -> OuterRates:
        """Return the outer rates that the user has set; AUTO_RATE otherwise."""
        return OuterRates(self._ctx.tuned.outer_lr, self._ctx.tuned.outer_momentum)

    def _step_ns(self) -> int:
        """Return the stretched step time of the K-th fastest ready learner; the liveness timeout while unknown."""
        step_ns = self._roster.kth_step_ns(self.quorum_size())
        return int(step_ns * self._ctx.traffic.stretch) if step_ns is not None else self._config.liveness_timeout_ns

    # ------------------------------------------------------------ pace and quorum

    def begin(self) -> None:
        """Let the learners train."""
        if not self.progress.begun:
            self.progress.begun = True
            for member in self._roster.present():
                member.reported_at_ns = member.reported_at_ns and self._ctx.now_ns  # the wait is no part of a step
                self.send_pace(member)

    def tick(self, member: Member, new_steps: int) -> None:
        """Count the steps of a report toward the open slot."""
        self._without_quorum = None
        self.progress.count_steps(member, new_steps)
        if self._first_clock_ns is None and self.progress.votes([member]):
            self._first_clock_ns = self._ctx.now_ns

    def _votes(self, number: int) -> int:
        """Return how many ready learners vote for a slot: by clock, or in the synchronous modes by announcement."""
        ready = self._roster.ready()
        if self._config.locked:
            return sum(any(c.announce.slot >= number for c in member.open.values()) for member in ready)
        return len(self.progress.votes(ready))

    def try_quorum(self) -> bool:
        """Move the open slot to grace if it has its quorum. Return whether anything changed."""
        number = self.reached + 1
        ready = self._roster.ready()
        if self.pausing or number > self.last or not ready or ready is self._without_quorum:
            return False
        if self._backed_up(self._config.fragment_of(number)) or self._roster.expects_returns():
            return False
        needed = self.quorum_size()
        if self._votes(number) < needed and (self._config.locked or not self.progress.all_epochs_read):
            self._without_quorum = None if self._config.locked else ready
            return False
        previous = self.live.get(self.reached)
        if previous is not None and previous.state == "grace":
            self._close(previous, ReasonCode.NEXT_QUORUM)
        self._reach(number, needed, len(ready))
        self._trained_slot = number
        return True

    def merge_departed(self) -> bool:
        """Open and close the next slot if a learner that has left contributed to it, or to a later one.

        Called during a pause, because that work would otherwise be lost. Returns whether a slot closed.
        """
        left = [member for member in self._roster.with_open() if member.state == "ended"]
        return self._close_next_for(c for member in left for c in member.open.values())

    def merge_handed_over(self) -> bool:
        """If nobody trains, open and close the next slot for the last work of learners that have exited.

        While agents still upload, only slots whose outcome they wait for are closed; closing more would make their
        remaining uploads late. Returns whether a slot closed.
        """
        if self._config.locked or self._roster.ready():
            return False
        left = [member for member in self._roster.with_open() if member.end_reason.code in HANDOVERS]
        uploading = any(member.reachable for member in left)
        return self._close_next_for(
            c
            for m in left
            for c in m.open.values()
            if not uploading or (m.uploading and c.announce.own_step < m.account.received.steps)
        )

    def _close_next_for(self, contributions: Iterable[Contribution]) -> bool:
        """Close the next slot without a quorum if any of these is complete and targets that slot or a later one."""
        number = self.reached + 1
        previous = self.live.get(self.reached)
        highest = self._trained_slot + WITHOUT_QUORUM_ROUNDS * self._config.fragments
        newest = max((c.announce.slot for c in contributions if c.complete and c.announce.slot <= highest), default=0)
        if number > min(newest, self.last) or self._backed_up(self._config.fragment_of(number)):
            return False
        if previous is not None and previous.state == "grace":
            self._close(previous, ReasonCode.NEXT_QUORUM)
        self._reach(number, 0, len(self._roster.ready()))
        self._close(self.live[number], ReasonCode.PAUSING)
        return True

    def _backed_up(self, fragment: int) -> bool:
        """Return whether this fragment is lost or still being merged, because merges are slow or the store fails.

        Its next slot then waits, which limits the number of slots in progress.
        """
        busy = (slot.fragment for slot in self.live.values() if slot.state in ("waiting", "merging", "committing"))
        return not self._fragments.is_served(fragment) or fragment in busy

    def _reach(self, number: int, needed: int, ready: int) -> None:
        now_ns = self._ctx.now_ns
        first_ns = self._first_clock_ns if self._first_clock_ns is not None else now_ns
        self._xi_quorum.add_steady(now_ns - first_ns, self._step_ns())
        fragment = self._config.fragment_of(number)
        rates = self._rates()
        slot = Slot(number, fragment, first_ns=first_ns, quorum_ns=now_ns, needed=needed, rates=rates)
        slot.move("quorum")
        slot.grace_ns = self._grace_ns()
        slot.bits = self._ctx.traffic.bits
        slot.stretch = self.progress.stretch if needed else 1  # slots opened by a pause contain no steps
        self.live[number] = slot
        self.reached = number
        self._first_clock_ns = None
        trained_slots = self.progress.reach(needed, self._step_ns())
        unmerged_slots = trained_slots - slot.stretch if needed else 0
        slot.progress = self.progress.done
        if unmerged_slots >= slot.stretch * self._config.fragments:
            self.merging.backlog.begin(number, unmerged_slots * self._config.slot_steps)
        if unmerged_slots >= COSTLY_ROUNDS * slot.stretch * self._config.fragments:
            self.progress.report_outage(unmerged_slots * self._config.slot_steps, self._closed_progress)
        if self.progress.done >= 1:
            self.last = number
        elif not needed:  # A slot without steps must not use up the run's slots.
            self.last = max(self.last, self._config.slot_limit(number, self.progress.done, self.progress.length))
        self._ctx.write(
            QuorumLine(
                now_ns,
                number,
                needed,
                ready,
                first_ns,
                slot.grace_ns,
                self._step_ns(),
                int(self._xi_quorum.get()),
                int(self._xi_sync.get()),
                self.progress.done,
                slot.stretch,
                self.progress.steps,
            ),
            sync=number == self.last,  # learners stop training, so the next syncer must end with this slot too
        )
        step_ns = self._roster.kth_step_ns(self.quorum_size())
        if self._review_after < number < self.last and step_ns is not None:
            self._traffic.review(number + 1, step_ns)

    def _grace_ns(self) -> int:
        """Return how long a slot with a quorum waits for more learners; see `rules.grace_ns`."""
        config = self._config
        step_ns = self._roster.kth_step_ns(self.quorum_size())
        if config.locked or step_ns is None:
            return 0
        step_ns *= self._ctx.traffic.stretch
        waits_ns = self._xi_quorum.get() + self._xi_sync.get()
        return int(rules.grace_ns(step_ns, waits_ns, factor=self._ctx.tuned.grace_factor, overlap=config.overlap))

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
        if slot is None or slot.state != "grace":
            return False
        ready = self._roster.ready()
        if ready and all(self._contribution_to(member, slot.number) is not None for member in ready):
            self._close(slot, ReasonCode.ALL_ANNOUNCED)
            return True
        if self._ctx.now_ns >= slot.quorum_ns + slot.grace_ns:
            self._close(slot, ReasonCode.GRACE_OVER if slot.grace_ns else ReasonCode.NO_GRACE)
            return True
        return False

    # ------------------------------------------------------------ closing and collecting

    def open_final(self) -> None:
        """Open the P slots of the final round at once, except those that were settled before a restart."""
        for number in range(self.last + 1, self.last + self._config.fragments + 1):
            if self._fragments[self._config.fragment_of(number)].settled_slot >= number:
                continue
            fragment = self._config.fragment_of(number)
            now_ns = self._ctx.now_ns
            slot = Slot(number, fragment, quorum_ns=now_ns, exact=True, rates=self._rates())
            slot.move("final round")
            self.live[number] = slot

    def close_final(self, reason: ReasonCode) -> None:
        """Close the slots of the final round."""
        for slot in sorted(self.live.values(), key=lambda s: s.number):
            if slot.state == "final":
                self._close(slot, reason)

    def _close(self, slot: Slot, reason: ReasonCode) -> None:
        now_ns = self._ctx.now_ns
        everyone = [c for c in self._all_open() if rules.takes_part(c.announce.slot, slot.number)]
        slot.participants = sorted(everyone, key=lambda c: c.id)
        regular = slot.state == "grace"
        slot.move("closed")
        slot.closed_ns = now_ns
        slot.ready = tuple(self._roster.ready())
        self.closed = max(self.closed, slot.number)
        self._ctx.write(closed_line(slot, Reason(reason), len(self._roster.present())))
        if regular:
            self._announce_pace(slot)
            self._watch_diversity(slot)

    def _announce_pace(self, slot: Slot) -> None:
        now_ns = self._ctx.now_ns
        if self._closed_at_ns:  # a restarted syncer has closed none yet
            self._interval.add_steady((now_ns - self._closed_at_ns) / slot.stretch, self._step_ns() / slot.stretch)
        self._closed_at_ns, self._closed_progress = now_ns, self.progress.done
        slack_ns = max(0, slot.quorum_ns + slot.grace_ns - now_ns)
        for member in self._roster.reachable():
            self._send_pace(member, slot.number, slack_ns)
            if slot.number == self.last:
                self._ctx.send(member.stream, Finishing(slot.number))

    def _watch_diversity(self, slot: Slot) -> None:
        """Notify if a single learner fills slot after slot while others are ready."""
        sessions = {c.session for c in slot.participants}
        if len(sessions) != 1 or len(self._roster.ready()) < 2:
            self._sole = None
            return
        session = next(iter(sessions))
        count = self._sole[1] + 1 if self._sole is not None and self._sole[0] == session else 1
        self._sole = (session, count)
        if count == SAME_LEARNER_ROUNDS * self._config.usual_stretch * self._config.fragments:
            self._ctx.notice(
                f"learner {session.name} alone filled the last {count} slots although others are ready; check their "
                "links and step times in `atoll status`"
            )

    def _all_open(self) -> list[Contribution]:
        return [c for member in self._roster.with_open() for c in member.open.values()]

    def _still_expected(self, slot: Slot) -> bool:
        """Return whether a learner can still send announced bytes that are missing."""
        now_ns = self._ctx.now_ns
        for contribution in slot.participants:
            if contribution.state not in ("announced", "held"):
                continue
            member = self._roster.by_session(contribution.session)
            silent_ns = now_ns - contribution.progress_at_ns
            stuck = contribution.state == "announced" and silent_ns >= self._config.liveness_timeout_ns
            final = slot.number > self.last
            reachable = member is not None and (self._roster.within_timeout(member) if final else member.reachable)
            if reachable and not stuck:
                return True
        return False

    def _collect_deadlines(self, slot: Slot) -> tuple[int, int]:
        """Return (when a quorum of complete contributions suffices, when collecting ends in any case)."""
        if slot.number > self.last:
            end_ns = self.final_deadline_ns
            assert end_ns is not None
            return end_ns, end_ns
        step_ns = self._step_ns()
        start_ns = slot.closed_ns + max((c.kept_back_ns for c in slot.participants), default=0)
        limit_ns = max(self._config.interval * step_ns // 2, 1)
        if len(slot.participants) >= len(self._roster.ready()) and not any(c.complete for c in slot.participants):
            # If everyone is late, the syncer itself may be slow. Only a merge measures that and lengthens the interval.
            limit_ns = max(limit_ns, self._config.liveness_timeout_ns)
        return start_ns + self._config.overlap * step_ns, start_ns + limit_ns

    def try_collect(self, slot: Slot) -> bool:
        """Stop collecting if enough has arrived or time is up. Return whether the slot moved on.

        Uploads get `overlap` steps if a quorum of them is complete, and half an interval otherwise, so that one slow
        link cannot stall the merge (R5). The synchronous modes have no such deadline, and the final round has its own.
        """
        if slot.state != "collecting" or self._shards.away:
            return False
        if self._still_expected(slot):
            held = any(c.state == "held" for c in slot.participants)
            if held or (self._config.locked and slot.number <= self.last):
                return False
            enough_ns, end_ns = self._collect_deadlines(slot)
            counted = [c for c in slot.participants if c.session.name not in self._ctx.fleet.excluded]
            complete = sum(c.complete for c in counted)
            # Slow learners count here: they do not delay the pace, but their uploads get the usual time.
            enough = complete >= min(self._ctx.tuned.quorum_of(len(self._roster.ready())), len(counted))
            now_ns = self._ctx.now_ns
            if now_ns < end_ns and not (enough and now_ns >= enough_ns):
                return False
        slot.collected_ns = self._ctx.now_ns
        slot.move("collected")
        for contribution in slot.participants:
            if contribution.state in ("announced", "held"):
                self._outcomes.settle(contribution, Reason(ReasonCode.BYTES_LATE))
        self._watch_memory(slot)
        return True

    def _watch_memory(self, slot: Slot) -> None:
        """Warn if the slot waited for memory, because late slots alone would not reveal the cause."""
        slot.held_ns = max((c.held_ns for c in slot.participants), default=0)
        if slot.held_ns > self._step_ns():
            self._memory_waits += 1
            if is_power_of_two(self._memory_waits):
                self._ctx.notice(
                    f"slot {slot.number} waited {slot.held_ns / 1e9:.1f} s for memory in the syncer, "
                    f"{self._memory_waits} slots so far; raise --memory"
                )

    def commit_done(self, number: int) -> None:
        """Apply the commit of a slot. Its duration shortens the grace of later slots."""
        slot = self.merging.commit_done(number)
        self._traffic.bands.committed(slot)
        self._xi_sync.add_steady(self._ctx.now_ns - slot.closed_ns, self._step_ns())

    def send_pace(self, member: Member) -> None:
        """Send the newest closed slot to a member that may have missed it."""
        self._send_pace(member, self.closed, 0)

    def _send_pace(self, member: Member, slot: int, slack_ns: int) -> None:
        age_ns = self._ctx.now_ns - member.echo_at_ns
        progress = self.progress_for(member)
        stretch = self._ctx.traffic.stretch
        pace = Pace(slot, self.interval_ns, slack_ns, member.echo_ns, age_ns, progress, stretch)
        self._ctx.send(member.stream, pace)

    def progress_for(self, member: Member) -> Progress:
        """Return the progress at the newest closed slot."""
        return self.progress.message(member, self._closed_progress)

    def next_deadline_ns(self) -> int | None:
        """Return when a slot may next change because of time alone."""
        deadlines = []
        for slot in self.live.values():
            if slot.state == "grace":
                deadlines.append(slot.quorum_ns + slot.grace_ns)
            elif slot.state == "collecting":
                if not (self._config.locked and slot.number <= self.last):
                    deadlines.extend(self._collect_deadlines(slot))
                deadlines.extend(
                    c.progress_at_ns + self._config.liveness_timeout_ns
                    for c in slot.participants
                    if c.state == "announced"
                )
        return min((d for d in deadlines if d > self._ctx.now_ns), default=None)
