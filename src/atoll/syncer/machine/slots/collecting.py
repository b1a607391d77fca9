"""Decides how long a closed slot waits for its uploads.

When a slot closes, some of its contributions may still be uploading. The wait for them is limited, so that one slow
link cannot stall the merge (R5). If a quorum of the uploads is complete, the wait ends `overlap` training steps after
the closing. Otherwise it ends after `interval / 2` steps.

The synchronous modes wait for every upload that makes progress. In the final round, lifecycle/finish.py sets the
deadline.
"""

from typing import NamedTuple

from atoll.policy.notice_rules import is_power_of_two
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.contributions import Contribution, ContributionState
from atoll.syncer.machine.learners.members import Roster
from atoll.syncer.machine.learners.outcomes import Outcomes
from atoll.syncer.machine.model.shards import Shards
from atoll.syncer.machine.slots.slot import Slot, SlotCause, SlotState
from atoll.syncer.machine.slots.timing import SlotTiming

INCOMPLETE = (ContributionState.ANNOUNCED, ContributionState.HELD)


class _Deadlines(NamedTuple):
    with_quorum_ns: int
    """Time at which collecting ends if a quorum of the uploads is complete."""
    latest_ns: int
    """Time at which collecting ends even without a quorum."""


class Collecting:
    """Moves closed slots on to their merge."""

    def __init__(self, ctx: Context, roster: Roster, outcomes: Outcomes, shards: Shards, timing: SlotTiming) -> None:
        self._ctx = ctx
        self._config = ctx.config
        self._roster = roster
        self._outcomes = outcomes
        self._shards = shards
        self._timing = timing
        self.final_deadline_ns: int | None = None
        """Time at which the slots of the final round stop collecting."""
        self._memory_waits = 0
        """Number of slots that waited for memory."""

    def try_finish(self, slot: Slot) -> bool:
        """Stop collecting if enough has arrived or time is up. Return whether the slot moved on."""
        if slot.state is not SlotState.COLLECTING or self._shards.away:
            return False
        expects_bytes = any(
            self._is_on_its_way(contribution, final=slot.is_final_round) for contribution in slot.participants
        )
        if expects_bytes and not self._is_time_up(slot):
            return False
        slot.times.collected_ns = self._ctx.now_ns
        slot.move(SlotCause.COLLECTED)
        for contribution in slot.participants:
            if contribution.state in INCOMPLETE:
                self._outcomes.settle(contribution, Reason(ReasonCode.BYTES_LATE))
        self._warn_of_memory_wait(slot)
        return True

    def deadlines_ns(self, slot: Slot) -> list[int]:
        """Return the times at which a slot may stop collecting without any further event."""
        uploading = [
            contribution for contribution in slot.participants if contribution.state is ContributionState.ANNOUNCED
        ]
        deadlines_ns = [contribution.progress_at_ns + self._config.liveness_timeout_ns for contribution in uploading]
        if slot.is_final_round or not self._config.locked:
            deadlines_ns.extend(self._deadlines(slot))
        return deadlines_ns

    def _is_on_its_way(self, contribution: Contribution, *, final: bool) -> bool:
        """Return whether bytes of a contribution are missing, and its learner can still send them."""
        if contribution.state not in INCOMPLETE:
            return False
        silent_ns = self._ctx.now_ns - contribution.progress_at_ns
        if contribution.state is ContributionState.ANNOUNCED and silent_ns >= self._config.liveness_timeout_ns:
            return False
        member = self._roster.by_session(contribution.session)
        if member is None:
            return False
        return self._roster.within_timeout(member) if final else member.reachable

    def _is_time_up(self, slot: Slot) -> bool:
        waits_for_memory = any(contribution.state is ContributionState.HELD for contribution in slot.participants)
        if waits_for_memory or (self._config.locked and not slot.is_final_round):
            return False
        deadlines = self._deadlines(slot)
        counted = [
            contribution
            for contribution in slot.participants
            if contribution.session.name not in self._ctx.fleet.excluded
        ]
        complete = sum(1 for contribution in counted if contribution.complete)
        # Unlike the quorum that opens a slot, this one includes slow learners, so that their uploads get time.
        has_quorum = complete >= min(self._ctx.live_config.quorum_of(len(self._roster.ready())), len(counted))
        now_ns = self._ctx.now_ns
        return now_ns >= deadlines.latest_ns or (has_quorum and now_ns >= deadlines.with_quorum_ns)

    def _deadlines(self, slot: Slot) -> _Deadlines:
        """Return a slot's deadlines. Time that its uploads spent waiting for memory or a shard does not count."""
        deferred_ns = max((contribution.deferred_ns for contribution in slot.participants), default=0)
        if slot.is_final_round:
            assert self.final_deadline_ns is not None
            deadline_ns = self.final_deadline_ns + deferred_ns
            return _Deadlines(deadline_ns, deadline_ns)
        step_ns = self._timing.step_ns()
        start_ns = slot.times.closed_ns + deferred_ns
        limit_ns = max(self._config.interval * step_ns // 2, 1)
        has_complete_upload = any(contribution.complete for contribution in slot.participants)
        if len(slot.participants) >= len(self._roster.ready()) and not has_complete_upload:
            # If all uploads are late, the syncer may be the slow one. It must merge once to measure that, so it waits.
            limit_ns = max(limit_ns, self._config.liveness_timeout_ns)
        return _Deadlines(start_ns + self._config.overlap * step_ns, start_ns + limit_ns)

    def _warn_of_memory_wait(self, slot: Slot) -> None:
        """Warn if the slot waited for memory, because late slots alone would not reveal the cause."""
        slot.times.held_ns = max((contribution.held_ns for contribution in slot.participants), default=0)
        if slot.times.held_ns > self._timing.step_ns():
            self._memory_waits += 1
            if is_power_of_two(self._memory_waits):
                self._ctx.notice(
                    f"slot {slot.number} waited {slot.times.held_ns / 1e9:.1f} s for memory in the syncer, "
                    f"{self._memory_waits} slots so far; raise --memory"
                )
