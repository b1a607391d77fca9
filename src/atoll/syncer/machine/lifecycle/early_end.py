"""Pauses the run when the syncer is asked to exit, and ends it when all scripts have ended (R31)."""

from atoll.protocol.messages import RESTART_FOR_PLAN, RUN_PAUSED, Advice, AdviceKind
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.states import Phase
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import Paused
from atoll.syncer.machine.learners.members import TRAINING_STATES, Member, MemberCause, Roster
from atoll.syncer.machine.lifecycle.checkpoints import Checkpoints
from atoll.syncer.machine.lifecycle.finish import Finish
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.slots.engine import SlotEngine
from atoll.syncer.machine.slots.last_work import LastWork

PAUSE_MAX_NS = 5_000_000_000
"""Longest wait for uploads in progress. A container is killed 10 s after SIGTERM, and the model must be written."""
UPLOADS_WAIT_NS = 300_000_000_000
"""Longest wait for the last uploads before the owner's pause. The command for a new recipe waits twice as long."""
JOIN_WAIT_NS = 5_000_000_000
"""Time for which the run stays open after all scripts have stopped, in case one of them joins again."""


class EarlyEnd:
    """Decides whether the run stops before its last slot."""

    def __init__(
        self,
        ctx: Context,
        roster: Roster,
        slots: SlotEngine,
        last_work: LastWork,
        finish: Finish,
        fragments: CommittedFragments,
        checkpoints: Checkpoints,
    ) -> None:
        self._fragments = fragments
        self._checkpoints = checkpoints
        self._ctx = ctx
        self._roster = roster
        self._slots = slots
        self._last_work = last_work
        self._finish = finish
        self._pause_by_ns: int | None = None
        self._end_at_ns: int | None = None
        self._holds_sites = False
        self._uploads_by_ns: int | None = None
        """End of the wait for the sites' last uploads, with which the owner's pause begins."""
        self._awaits_recovery = False
        """Whether those uploads are not requested yet, because a site may hold the only copy of the model (R12)."""
        self.has_restarted_sites = False
        self.paused = False
        """Whether the syncer is about to exit. The machine ignores all further events."""

    def pause(self, *, holds_sites: bool, restarts_sites: bool = False) -> None:
        """Pause once the slots in progress are merged, and the work of learners that leave or are held."""
        is_first_request = self._uploads_by_ns is None and not self._slots.pausing
        self._holds_sites |= holds_sites
        can_merge = self._finish.phase is Phase.RUNNING and not (self._slots.pausing or self._ctx.config.locked)
        if restarts_sites and can_merge:
            self.has_restarted_sites = True
            self._uploads_by_ns = self._ctx.now_ns + UPLOADS_WAIT_NS
            self._awaits_recovery = bool(self._fragments.lost)
        elif holds_sites and can_merge and is_first_request and not self._fragments.lost:
            self._slots.is_flushing = True
            self._uploads_by_ns = self._ctx.now_ns + UPLOADS_WAIT_NS
        else:
            self._uploads_by_ns = None
            self._slots.pausing = True
            self._pause_by_ns = self._ctx.now_ns + PAUSE_MAX_NS
        for member in self._roster:
            self.send_pause(member)

    def send_pause(self, member: Member) -> None:
        """Make a learner wait if an operator is pausing the run. The checkpoint may take minutes (R50)."""
        if self._uploads_by_ns is not None and self.has_restarted_sites:
            if not self._awaits_recovery:
                self._ctx.send(member.stream, Advice(RESTART_FOR_PLAN.message, AdviceKind.RESTART))
        elif self._holds_sites:
            self._ctx.send(member.stream, Advice(RUN_PAUSED.message, AdviceKind.PAUSED))

    def advance(self) -> bool:
        """Pause or end the run if that is due. Return whether anything changed."""
        if self._uploads_by_ns is not None:
            return self._collect_uploads(self._uploads_by_ns)
        if self._pause_by_ns is None:
            return self._end_without_learners()
        merging = self._slots.merging
        if self._finish.phase is Phase.RUNNING and not merging.frozen and self._last_work.merge_departed():
            self._pause_by_ns = self._ctx.now_ns + PAUSE_MAX_NS
            return True
        is_overdue = self._ctx.now_ns >= self._pause_by_ns
        if self._slots.settled or (is_overdue and not merging.busy):
            merging.frozen = True
        if merging.frozen and not merging.busy and self._ensure_saved():
            self._warn_of_unsaved_merges()
            self._mark_waiting_learners()
            self.paused = True
            self._ctx.act(Paused())
        return False

    def _collect_uploads(self, until_ns: int) -> bool:
        """Merge the sites' last work, and then go on with the pause. Return whether anything changed."""
        if self._awaits_recovery and not self._fragments.lost:
            self._awaits_recovery = False
            for member in self._roster:
                self.send_pause(member)
            return True
        is_waiting = self._awaits_recovery or self._expects_uploads()
        if is_waiting and self._ctx.now_ns < until_ns:
            return self._slots.is_flushing and self._last_work.merge_flushed()
        self.pause(holds_sites=True)
        return True

    def _expects_uploads(self) -> bool:
        """Return whether a learner that trains, or the agent of one that has left, has yet to upload its last work.

        A stalled learner may be hung, so the run does not wait for it.
        """
        is_uploading = any(member.reachable for member in self._roster.uploaders())
        if not self.has_restarted_sites:
            can_merge = self._finish.phase is Phase.RUNNING and not self._fragments.lost
            return can_merge and (is_uploading or self._last_work.has_work_to_flush())
        return is_uploading or any(member.training for member in self._roster)

    def _mark_waiting_learners(self) -> None:
        """Record that nobody trains, so that the run's clock stands still until the next syncer starts."""
        for member in self._roster.present():
            if self._holds_sites and member.state in TRAINING_STATES:
                self._roster.move(member, MemberCause.STALLED, Reason(ReasonCode.PAUSED))

    def _ensure_saved(self) -> bool:
        """Return whether the model is in a checkpoint, or cannot be saved. Otherwise start saving it."""
        is_in_memory = self._fragments.seeded and not self._fragments.lost
        if not is_in_memory:
            return True
        return self._checkpoints.demand(hurry=True)

    def _warn_of_unsaved_merges(self) -> None:
        """Warn if the pause has interrupted a recovery, which may take too long to wait for."""
        usable = self._checkpoints.usable()
        if self._fragments.lost and usable and self._ctx.committed.merges_since(usable[-1]):
            self._ctx.notice(
                f"the model was still being restored, so only the checkpoint of slot {usable[-1].slot} is saved; to "
                "keep the later merges, leave a learner running until you continue the run"
            )

    def _end_without_learners(self) -> bool:
        """Stop the run JOIN_WAIT_NS after all scripts have stopped on purpose. Return whether it was stopped now."""
        if self._finish.phase is not Phase.RUNNING or self._finish.stopping or not self._roster.scripts_ended:
            self._end_at_ns = None
            return False
        if self._end_at_ns is None and self._slots.settled and not self._roster.uploaders():
            self._end_at_ns = self._ctx.now_ns + JOIN_WAIT_NS
        if self._end_at_ns is None or self._ctx.now_ns < self._end_at_ns:
            return False
        self._ctx.notice(
            "all scripts have ended early, so the run ends. The model file holds the last merged model, which may not "
            "be the best; any best checkpoint that a script saved is in that learner's folder"
        )
        self._finish.stop()
        return True

    def next_deadline_ns(self) -> int | None:
        """Return when the run may pause or end because of time alone."""
        return self._uploads_by_ns or self._pause_by_ns or self._end_at_ns
