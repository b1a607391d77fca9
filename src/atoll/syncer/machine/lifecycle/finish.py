"""The phases of a run: waiting, running, finishing.

    waiting --start--> running --last slot closed--> draining --all settled--> final --all settled--> finished

An operator's stop makes the newest slot the last one, and the run goes through the same phases.

In the final round, each learner uploads its remaining work once, so that all end with the same model (R22).
"""

from enum import StrEnum

from atoll.common.state_machine import Table
from atoll.errors import ConfigError
from atoll.method.weighting import FRESH_ROUNDS
from atoll.plan.changes import ENDED, ENDING, describe_changes
from atoll.protocol.config import SECOND_NS, length_in
from atoll.protocol.messages import FinalRound, Finished, Finishing, RefusalKind, Refuse
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import PhaseLine, RunState, SettingsLine, StartLine, StopLine
from atoll.storage.tape.states import Phase
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.row_offers import report_unread
from atoll.syncer.machine.events import RunOver, SettingsRequested
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.learners.outcomes import Outcomes
from atoll.syncer.machine.lifecycle.checkpoints import Checkpoints
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.slots.engine import SlotEngine
from atoll.syncer.machine.slots.slot import SlotState

STRONG_SHARE = 2 / 3
"""Share of the highest throughput from which a learner counts among the fastest."""
LOADING_WAITS = 4
"""Factor on the wait at the start if all learners are connected but some are still downloading the model."""
FINISH_TRANSFERS = 4
"""Number of transfers of the whole model for which each phase of the finish allows time."""
DOWNLOAD_MAX_NS = 3600 * SECOND_NS
BUSY_NOTICE_NS = 300 * SECOND_NS
EXTENSION_FACTOR_MAX = 10
"""Transfers in progress can extend a final phase to at most this multiple of its regular timeout."""
STRAGGLER_ROUND_TRIPS = 24
"""Round trips that a straggler gets for its last download and upload, including TCP's slow start."""


class PhaseCause(StrEnum):
    """Reasons for a run to enter its next phase."""

    START = "start"
    STOP = "stop"
    LAST_SLOT_CLOSED = "last slot closed"
    SETTLED = "settled"
    ALL_LEFT = "all left"
    TIME_OVER = "time over"


PHASE = Table(
    name="run",
    initial=Phase.WAITING,
    final=frozenset({Phase.OVER}),
    rows={
        (Phase.WAITING, PhaseCause.START): Phase.RUNNING,
        (Phase.WAITING, PhaseCause.STOP): Phase.OVER,
        (Phase.RUNNING, PhaseCause.LAST_SLOT_CLOSED): Phase.DRAINING,
        (Phase.DRAINING, PhaseCause.SETTLED): Phase.FINAL,
        (Phase.FINAL, PhaseCause.SETTLED): Phase.FINISHED,
        (Phase.FINISHED, PhaseCause.ALL_LEFT): Phase.OVER,
        (Phase.FINISHED, PhaseCause.TIME_OVER): Phase.OVER,
    },
)


def _has_delivered(member: Member) -> bool:
    """Return whether a learner has announced and uploaded all its work for the final round."""
    return member.has_announced_all and all(contribution.complete for contribution in member.open.values())


class Finish:
    """Moves the run from phase to phase."""

    def __init__(
        self,
        ctx: Context,
        roster: Roster,
        fragments: CommittedFragments,
        outcomes: Outcomes,
        slots: SlotEngine,
        checkpoints: Checkpoints,
    ) -> None:
        self._ctx = ctx
        self._config = ctx.config
        self._roster = roster
        self._fragments = fragments
        self._outcomes = outcomes
        self._slots = slots
        self._checkpoints = checkpoints
        self.phase = PHASE.initial
        self._first_ready_ns: int | None = None
        self._deadline_ns: int | None = None
        """Time at which the current phase of the finish ends, unless it is extended."""
        self._deadline_max_ns = 0
        """Time beyond which transfers cannot extend the phase."""
        self._began_ns = 0
        self._busy_reported = False
        self._fastest: list[Member] = []
        """Learners with about the highest throughput when the final round began."""
        self.stopping = False
        """Whether the run ends early."""

    @property
    def joinable(self) -> bool:
        """Whether new learners may join: before the finish, or while the run may still return to a checkpoint."""
        return self.phase in (Phase.WAITING, Phase.RUNNING) or bool(self._fragments.lost)

    def restore(self, run_state: RunState) -> None:
        """Resume in the phase that the run had before the syncer's restart."""
        self.phase = Phase(run_state.phase)
        # `last` is negative until the last slot is decided. If that happened before full progress, the run was stopped.
        self.stopping = run_state.last >= 0 and run_state.progress < 1
        if self.phase in (Phase.FINAL, Phase.FINISHED):
            self._dismiss_uploaders()
            self._set_deadline()
        if self.phase is Phase.FINAL:
            self._slots.open_final()

    def move(self, cause: PhaseCause, reason: ReasonCode) -> None:
        """Enter the next phase and record the reason."""
        self.phase = PHASE.move(self.phase, cause)
        self._ctx.write(PhaseLine(self._ctx.now_ns, self.phase.value, self._slots.closed, Reason(reason)), sync=True)

    # ------------------------------------------------------------ start

    def try_start(self) -> bool:
        """Start training when all expected learners are ready, or `start_wait_ns` after the first one."""
        if self.phase is not Phase.WAITING:
            return False
        ready = self._roster.ready()
        if not ready:
            return False
        now_ns = self._ctx.now_ns
        if self._first_ready_ns is None:
            self._first_ready_ns = now_ns
        everyone = len(ready) >= self._ctx.plan.sites
        if not everyone and now_ns < self._first_ready_ns + self._start_wait_ns():
            return False
        reason = ReasonCode.ALL_READY if everyone else ReasonCode.START_WAIT_OVER
        self._ctx.write(StartLine(now_ns, tuple(member.session.name for member in ready), Reason(reason)))
        self.move(PhaseCause.START, reason)
        self._slots.begin()
        return True

    def _start_wait_ns(self) -> int:
        if len(self._roster.present()) >= self._ctx.plan.sites:
            return LOADING_WAITS * self._config.start_wait_ns
        return self._config.start_wait_ns

    # ------------------------------------------------------------ end

    def stop(self) -> None:
        """End the run early: the newest slot with a quorum becomes the last."""
        if self.stopping or self.phase not in (Phase.WAITING, Phase.RUNNING):
            return
        self.stopping = True
        if self.phase is Phase.WAITING:
            self.move(PhaseCause.STOP, ReasonCode.STOPPED)
            self._settle_after(0)
            self._dismiss_uploaders()
            for member in list(self._roster):
                self._ctx.send(member.stream, Refuse(RefusalKind.FINISHED, "the run was stopped before its first slot"))
                self._roster.end(member, Reason(ReasonCode.STOPPED))
            self._ctx.act(RunOver())
            return
        self._slots.last = self._slots.reached
        self._ctx.write(StopLine(self._ctx.now_ns, self._slots.last), sync=True)
        if self._slots.closed == self._slots.last:
            for member in self._roster.present():
                self._ctx.send(member.stream, Finishing(self._slots.last))

    def change_settings(self, event: SettingsRequested) -> None:
        """Apply other settings from the next slot on. Slots that have their quorum keep the old ones."""
        slot = self._slots.reached + 1
        refused = ""
        length = self._ctx.plan.length
        changes = describe_changes(event.changes)
        try:
            if any(length_in(event.changes)) and (self.stopping or self._slots.progress.done >= 1):
                raise ConfigError(ENDING)
            if self.phase not in (Phase.WAITING, Phase.RUNNING, Phase.DRAINING):
                raise ConfigError(ENDED)
            self._slots.tune(dict(event.changes))
        except ConfigError as error:
            refused = str(error)
        progress = None if self._ctx.plan.length == length else self._slots.progress.done
        line = SettingsLine(self._ctx.now_ns, slot, event.changes, event.request, refused, progress)
        self._ctx.write(line, sync=True)
        if progress is not None:
            for member in self._roster.present():
                self._slots.send_pace(member)
        self._ctx.notice(f"{changes} refused: {refused}" if refused else f"from slot {slot} on: {changes}")

    def advance(self) -> bool:
        """Move the run one step towards its end if that is due. Return whether anything changed."""
        if self._fragments.lost:
            return False
        if self.phase is Phase.RUNNING and self._slots.closed >= self._slots.last:
            return self._begin_draining()
        if self.phase is Phase.DRAINING and self._slots.settled:
            return self._begin_final_round()
        if self.phase in (Phase.FINAL, Phase.FINISHED):
            self._wait_for_busy()
        if self.phase is Phase.FINAL:
            return self._close_or_settle_final()
        if self.phase is Phase.FINISHED:
            return self._try_end()
        return False

    def _begin_draining(self) -> bool:
        self.move(PhaseCause.LAST_SLOT_CLOSED, ReasonCode.STOPPED if self.stopping else ReasonCode.ALL_SLOTS_CLOSED)
        self._settle_after(self._slots.last)
        return True

    def _settle_after(self, slot: int) -> None:
        """End contributions to later slots as missed, including those of learners that left."""
        for member in self._roster.with_settling():
            for contribution in list(member.open.values()):
                if contribution.announce.slot > slot:
                    self._outcomes.settle(contribution, Reason(ReasonCode.RUN_ENDING))

    def _dismiss_uploaders(self) -> None:
        """Stop waiting for the agents of ended sessions, because no slot is left for their work."""
        for member in self._roster.uploaders():
            self._ctx.send(member.stream, Refuse(RefusalKind.FINISHED, "the run is over"))
            self._roster.end(member, member.end.reason)

    def _phase_timeout_ns(self) -> int:
        """Return a phase's time limit: a liveness timeout, plus 4 transfers and 2 steps of the slowest learner.

        The steps are included because a learner reads messages only at step boundaries.
        """
        present = self._roster.present()
        transfer_ns = max((member.transfer_ns.get() for member in present), default=0.0)
        step_ns = max((member.pace.step_ns.get() for member in present), default=0.0)
        whole_ns = FINISH_TRANSFERS * self._config.fragments * transfer_ns
        return int(self._config.liveness_timeout_ns + whole_ns + 2 * step_ns)

    def _download_ns(self) -> int:
        """Return ample time for the slowest download of the final model, which is far larger than any upload."""
        rates = [member.link.down_bytes_per_s for member in self._roster.present() if member.link.down_bytes_per_s]
        if not rates:
            return 0
        size_bytes = FINISH_TRANSFERS * sum(self._ctx.layout.payload_sizes("fp32"))
        return min(size_bytes * SECOND_NS // min(rates), DOWNLOAD_MAX_NS)

    def _set_deadline(self) -> None:
        """Start the timeout of the current phase, and limit how far transfers may extend it."""
        timeout_ns = self._phase_timeout_ns()
        self._move_deadline(self._ctx.now_ns + timeout_ns)
        self._deadline_max_ns = self._ctx.now_ns + EXTENSION_FACTOR_MAX * timeout_ns
        if self.phase is Phase.FINISHED:
            self._deadline_max_ns += self._download_ns()
        self._began_ns = self._ctx.now_ns

    def _move_deadline(self, deadline_ns: int) -> None:
        """Change the end of the phase, which is also the deadline for the uploads of the final round."""
        self._deadline_ns = deadline_ns
        self._slots.collecting.final_deadline_ns = deadline_ns

    def _wait_for_busy(self) -> None:
        """Extend the phase for live learners that have not reached a step boundary, as during an evaluation or a save.

        In the final round, extensions stop once one learner has announced its last work, because that learner is now
        waiting. The others then have as long again as the round has lasted, since all sites tend to evaluate at the
        same step, but at different speeds.
        """
        assert self._deadline_ns is not None
        present = self._roster.present()
        now_ns = self._ctx.now_ns
        busy = [member.session.name for member in present if not member.liveness.waiting]
        if not busy or (self.phase is Phase.FINAL and any(member.has_announced_all for member in present)):
            return
        waited_ns = now_ns - self._began_ns
        timeout_ns = self._phase_timeout_ns()
        until_ns = min(now_ns + waited_ns + timeout_ns, self._began_ns + self._config.hang_timeout_ns)
        if until_ns > self._deadline_ns:
            self._move_deadline(until_ns)
            self._deadline_max_ns = max(
                self._deadline_max_ns, until_ns + EXTENSION_FACTOR_MAX * timeout_ns + self._download_ns()
            )
        if waited_ns >= BUSY_NOTICE_NS and not self._busy_reported:
            self._busy_reported = True
            self._ctx.notice(f"the end of the run waits for {', '.join(busy)}, which may be evaluating, saving or hung")

    def _find_fastest(self) -> list[Member]:
        """Return the fastest learners. Once one of them has uploaded its last work, the others get less time.

        The synchronous modes and runs with private data need everyone's work, so they have no such learners.
        """
        if self._config.locked or self._ctx.fleet.private:
            return []
        speeds = [(member, member.tokens_per_ns) for member in self._roster.ready()]
        highest = max((speed for _, speed in speeds), default=0.0)
        return [member for member, speed in speeds if speed > STRONG_SHARE * highest]

    def _shorten_final_round(self) -> None:
        """Limit the wait for the others, because one of the fastest learners has uploaded its last work (R22).

        The others get the longest of these times: the final round's duration so far, the liveness timeout, the time
        that it would take to train their missing work again, and a few round trips to the farthest learner.
        """
        assert self._deadline_ns is not None
        now_ns = self._ctx.now_ns
        links = [member.link for member in self._roster.present()]
        round_trip_ns = max((link.round_trip_ns + link.queue_ns for link in links), default=0)
        travel_ns = STRAGGLER_ROUND_TRIPS * min(round_trip_ns, self._config.liveness_timeout_ns)
        wait_ns = max(now_ns - self._began_ns, self._config.liveness_timeout_ns, self._missing_work_ns(), travel_ns)
        self._deadline_max_ns = min(self._deadline_max_ns, now_ns + wait_ns)
        self._move_deadline(min(self._deadline_ns, self._deadline_max_ns))

    def _missing_work_ns(self) -> int:
        """Return how long the fastest learner would need to train the missing work again. Stale work is left out."""
        fresh_ns = FRESH_ROUNDS * self._config.fragments * self._slots.interval_ns
        missing = [member for member in self._roster.returning() if not _has_delivered(member)]
        tokens = sum(member.tokens_per_ns * min(member.unmerged_ns, fresh_ns) for member in missing)
        return int(tokens / max(member.tokens_per_ns for member in self._fastest))

    def _begin_final_round(self) -> bool:
        self._dismiss_uploaders()
        self.move(PhaseCause.SETTLED, ReasonCode.ALL_SLOTS_SETTLED)
        self._set_deadline()
        self._slots.open_final()
        self._fastest = self._find_fastest()
        for member in self._roster.present():
            self._ctx.send(member.stream, FinalRound(self._fragments.versions()))
        return True

    def _try_finish(self) -> bool:
        """Let the learners exit once the final model is in a checkpoint. Until then, they hold its only other copy."""
        if not self._checkpoints.demand():
            return False
        self.move(PhaseCause.SETTLED, ReasonCode.LAST_WORK_MERGED)
        if not self.stopping:
            report_unread(self._ctx)
        self._set_deadline()
        for member in self._roster.present():
            self._ctx.send(member.stream, Finished(self._fragments.versions()))
        return True

    def _close_or_settle_final(self) -> bool:
        """Close the final round once all work is announced or time is up, and finish once it is merged."""
        if self._slots.settled:
            return self._try_finish()
        if any(map(_has_delivered, self._fastest)):
            self._shorten_final_round()
        if not any(slot.state is SlotState.FINAL for slot in self._slots.live.values()):
            return False
        assert self._deadline_ns is not None
        expected = [member for member in self._roster.returning() if member.has_model and not member.has_announced_all]
        late = self._ctx.now_ns >= self._deadline_ns
        if expected and not late:
            return False
        missing = ", ".join(
            member.session.name for member in self._roster if member.has_model and not member.has_announced_all
        )
        if missing:
            self._ctx.notice(f"the run finishes without {missing}; work that they had not sent is lost")
        self._slots.close_final(ReasonCode.TIME_OVER if expected else ReasonCode.ALL_DECLARED)
        return True

    def _try_end(self) -> bool:
        """End the run once all learners have left, or their time is up. Return whether it has ended."""
        assert self._deadline_ns is not None
        if not self._checkpoints.demand():  # The final checkpoint may have turned out to be damaged.
            return False
        if not any(member.present or member.has_model for member in self._roster.returning()):
            self.move(PhaseCause.ALL_LEFT, ReasonCode.ALL_LEFT)
        elif self._ctx.now_ns >= self._deadline_ns:
            self.move(PhaseCause.TIME_OVER, ReasonCode.LEAVE_WAIT_OVER)
        else:
            return False
        for member in list(self._roster):
            self._roster.end(member, Reason(ReasonCode.RUN_OVER))
        self._ctx.act(RunOver())
        return True

    def send_phase(self, member: Member) -> None:
        """Repeat the messages of the current phase to a learner that connects."""
        # A run that was stopped during a recovery stays in the running phase until the recovery ends.
        stopped = self.phase is Phase.RUNNING and self._slots.closed >= self._slots.last
        if stopped or self.phase in (Phase.DRAINING, Phase.FINAL, Phase.FINISHED):
            self._ctx.send(member.stream, Finishing(self._slots.last))
        if self._fragments.lost:
            return
        if self.phase is Phase.FINAL:
            self._ctx.send(member.stream, FinalRound(self._fragments.versions()))
        if self.phase is Phase.FINISHED:
            self._ctx.send(member.stream, Finished(self._fragments.versions()))

    def extend_for_transfer(self) -> None:
        """Postpone the deadline for the run's end while a transfer makes progress, to one liveness timeout from now.

        The average upload time alone is a poor limit if downloads or round trips dominate, or if no upload has
        completed yet.
        """
        if self.phase not in (Phase.FINAL, Phase.FINISHED) or self._deadline_ns is None:
            return
        until_ns = min(self._ctx.now_ns + self._config.liveness_timeout_ns, self._deadline_max_ns)
        self._move_deadline(max(self._deadline_ns, until_ns))

    def clock_jumped(self, gap_ns: int) -> None:
        """Extend the deadlines by a time in which nobody could upload, such as a suspension or a recovery."""
        if self._deadline_ns is not None:
            self._move_deadline(self._deadline_ns + gap_ns)
            self._deadline_max_ns += gap_ns

    def next_deadline_ns(self) -> int | None:
        """Return when the phase may change because of time alone."""
        if self.phase is Phase.WAITING and self._first_ready_ns is not None:
            return self._first_ready_ns + self._start_wait_ns()
        return self._deadline_ns
