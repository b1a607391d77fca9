"""The phases of a run: waiting, running, finishing.

    waiting --start--> running --last slot closed--> draining --all settled--> final --all settled--> finished

An operator's stop makes the newest slot the last one, and the run goes through the same phases.

In the final round, each learner uploads its remaining work once, so that all end with the same model (R22).
"""

from __future__ import annotations

from atoll.common.state_machine import Table
from atoll.errors import ConfigError
from atoll.method.weighting import FRESH_ROUNDS
from atoll.protocol.config import SECOND_NS
from atoll.protocol.messages import FinalRound, Finished, Finishing, Refuse
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import PhaseLine, RunState, SettingsLine, StartLine, StopLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import RunOver, SettingsRequested
from atoll.syncer.machine.learners.data import report_unread
from atoll.syncer.machine.learners.fleet import STRONG_SHARE
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.learners.outcomes import Outcomes
from atoll.syncer.machine.lifecycle.checkpoints import Checkpoints
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.slots.engine import SlotEngine
from atoll.syncer.machine.slots.tuning import ENDED, ENDING, described, length_in

LOADING_WAITS = 4
"""Factor on the wait at the start while all learners are connected. On a slow link, catching up takes many rounds."""
FINISH_TRANSFERS = 4
DOWNLOAD_MAX_NS = 3600 * SECOND_NS
BUSY_NOTICE_NS = 300 * SECOND_NS
PATIENCE = 10
"""Transfers in progress can extend a final phase to at most this multiple of its regular timeout."""
STRAGGLER_ROUND_TRIPS = 24
"""Round trips for the last download and upload, with TCP's slow start. Matters behind a full queue in a router."""

PHASE = Table(
    name="run",
    initial="waiting",
    final=frozenset({"over"}),
    rows={
        ("waiting", "start"): "running",
        ("waiting", "stop"): "over",
        ("running", "last slot closed"): "draining",
        ("draining", "settled"): "final",
        ("final", "settled"): "finished",
        ("finished", "all left"): "over",
        ("finished", "time over"): "over",
    },
)


def _has_delivered(member: Member) -> bool:
    return member.declared and all(c.complete for c in member.open.values())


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
        self._latest_ns = 0
        self._began_ns = 0
        self._busy_reported = False
        self._strongest: list[Member] = []
        """Learners with about the highest throughput when the final round began."""
        self.stopping = False
        """Whether the run ends early."""

    @property
    def joinable(self) -> bool:
        """False once the finish has begun. A newcomer is then refused, unless the run may return to a checkpoint."""
        return self.phase in ("waiting", "running") or bool(self._fragments.lost)

    def restore(self, standing: RunState) -> None:
        """Resume in the phase that the run had before the syncer's restart."""
        self.phase = standing.phase
        self.stopping = standing.last >= 0 and standing.progress < 1
        if self.phase in ("final", "finished"):
            self._dismiss_uploaders()
            self._set_deadline()
        if self.phase == "final":
            self._slots.final_deadline_ns = self._deadline_ns
            self._slots.open_final()

    def move(self, cause: str, reason: ReasonCode) -> None:
        """Enter the next phase and record the reason."""
        self.phase = PHASE.move(self.phase, cause)
        self._ctx.write(PhaseLine(self._ctx.now_ns, self.phase, self._slots.closed, Reason(reason)), sync=True)

    # ------------------------------------------------------------ start

    def try_start(self) -> bool:
        """Start training when all expected learners are ready, or `start_wait_ns` after the first one."""
        if self.phase != "waiting":
            return False
        ready = self._roster.ready()
        if not ready:
            return False
        now_ns = self._ctx.now_ns
        if self._first_ready_ns is None:
            self._first_ready_ns = now_ns
        everyone = len(ready) >= self._config.learners
        if not everyone and now_ns < self._first_ready_ns + self._start_wait_ns():
            return False
        reason = ReasonCode.ALL_READY if everyone else ReasonCode.START_WAIT_OVER
        self._ctx.write(StartLine(now_ns, tuple(m.session.name for m in ready), Reason(reason)))
        self.move("start", reason)
        self._slots.begin()
        return True

    def _start_wait_ns(self) -> int:
        return self._config.start_wait_ns * (
            LOADING_WAITS if len(self._roster.present()) >= self._config.learners else 1
        )

    # ------------------------------------------------------------ end

    def stop(self) -> None:
        """End the run early: the newest slot with a quorum becomes the last."""
        if self.stopping or self.phase not in ("waiting", "running"):
            return
        self.stopping = True
        if self.phase == "waiting":
            self.move("stop", ReasonCode.STOPPED)
            self._settle_after(0)
            self._dismiss_uploaders()
            for member in list(self._roster):
                self._ctx.send(member.stream, Refuse("finished", "the run was stopped before its first slot"))
                self._roster.end(member, Reason(ReasonCode.STOPPED))
            self._ctx.act(RunOver())
            return
        self._slots.last = self._slots.reached
        self._ctx.write(StopLine(self._ctx.now_ns, self._slots.last), sync=True)
        if self._slots.closed == self._slots.last:
            for member in self._roster.present():
                self._ctx.send(member.stream, Finishing(self._slots.last))

    def change(self, event: SettingsRequested) -> None:
        """Apply other settings from the next slot on. Slots that have their quorum keep the old ones."""
        slot = self._slots.reached + 1
        refused = ""
        length = self._ctx.tuned.length
        changes = described(event.changes)
        try:
            if any(length_in(dict(event.changes))) and (self.stopping or self._slots.progress.done >= 1):
                raise ConfigError(ENDING)
            if self.phase not in ("waiting", "running", "draining"):
                raise ConfigError(ENDED)
            self._slots.tune(dict(event.changes))
        except ConfigError as error:
            refused = str(error)
        progress = None if self._ctx.tuned.length == length else self._slots.progress.done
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
        if self.phase == "running" and self._slots.closed >= self._slots.last:
            return self._drain()
        if self.phase == "draining" and self._slots.settled:
            return self._final()
        if self.phase in ("final", "finished"):
            self._wait_for_busy()
        if self.phase == "final":
            return self._close_or_settle_final()
        if self.phase == "finished":
            return self._end()
        return False

    def _drain(self) -> bool:
        self.move("last slot closed", ReasonCode.STOPPED if self.stopping else ReasonCode.ALL_SLOTS_CLOSED)
        self._settle_after(self._slots.last)
        return True

    def _settle_after(self, slot: int) -> None:
        """End contributions to later slots as missed, including those of learners that left."""
        for member in self._roster.with_open():
            for contribution in list(member.open.values()):
                if contribution.announce.slot > slot:
                    self._outcomes.settle(contribution, Reason(ReasonCode.RUN_ENDING))

    def _dismiss_uploaders(self) -> None:
        """Stop waiting for the agents of ended sessions, because no slot is left for their work."""
        for member in self._roster.uploaders():
            self._ctx.send(member.stream, Refuse("finished", "the run is over"))
            self._roster.end(member, member.end_reason)

    def _bound_ns(self) -> int:
        """Return the time limit of a phase: a liveness timeout, plus 4 model transfers and 2 steps of the slowest.

        The steps are included because a learner reads messages only at step boundaries.
        """
        present = self._roster.present()
        transfer_ns = max((m.transfer_ns.get() for m in present), default=0.0)
        step_ns = max((m.step_ns.get() for m in present), default=0.0)
        whole_ns = FINISH_TRANSFERS * self._config.fragments * transfer_ns
        return int(self._config.liveness_timeout_ns + whole_ns + 2 * step_ns)

    def _download_ns(self) -> int:
        """Return ample time for the slowest download of the final model, which is far larger than any upload."""
        rates = [rate for m in self._roster.present() if (rate := m.link.down_bytes_per_s)]
        size_bytes = FINISH_TRANSFERS * sum(self._ctx.layout.payload_sizes("fp32"))
        return min(size_bytes * SECOND_NS // min(rates), DOWNLOAD_MAX_NS) if rates else 0

    def _set_deadline(self) -> None:
        bound_ns = self._bound_ns()
        self._deadline_ns = self._ctx.now_ns + bound_ns
        self._latest_ns = (
            self._ctx.now_ns + PATIENCE * bound_ns + (self._download_ns() if self.phase == "finished" else 0)
        )
        self._began_ns = self._ctx.now_ns

    def _wait_for_busy(self) -> None:
        """Extend the phase for live learners that have not reached a step boundary, as during an evaluation or a save.

        The final round is extended only until the first learner has declared its work, because that one then waits.
        Those that are still busy then get as much time again, since sites of unequal speed evaluate together.
        """
        assert self._deadline_ns is not None
        present = self._roster.present()
        now_ns = self._ctx.now_ns
        busy = [m.session.name for m in present if not m.waiting]
        if not busy or (self.phase == "final" and any(m.declared for m in present)):
            return
        waited_ns = now_ns - self._began_ns
        bound_ns = self._bound_ns()
        until_ns = min(now_ns + waited_ns + bound_ns, self._began_ns + self._config.hang_timeout_ns)
        if until_ns > self._deadline_ns:
            self._slots.final_deadline_ns = self._deadline_ns = until_ns
            self._latest_ns = max(self._latest_ns, until_ns + PATIENCE * bound_ns + self._download_ns())
        if waited_ns >= BUSY_NOTICE_NS and not self._busy_reported:
            self._busy_reported = True
            self._ctx.notice(f"the end of the run waits for {', '.join(busy)}, which may be evaluating, saving or hung")

    def _find_strongest(self) -> list[Member]:
        """Return the learners whose last upload shortens the final timeout; none if the run needs everyone's work."""
        if self._config.locked or self._ctx.fleet.private:
            return []
        speeds = [(m, self._roster.throughput(m)) for m in self._roster.ready()]
        highest = max((speed for _, speed in speeds), default=0.0)
        return [member for member, speed in speeds if speed > STRONG_SHARE * highest]

    def _hurry(self) -> None:
        """Limit the wait for the others, because a strong learner has uploaded its last work (R22).

        The wait is the longest of the final round's duration so far, the liveness timeout, the time to train the
        missing work, and some round trips of the farthest learner.
        """
        assert self._deadline_ns is not None
        now_ns = self._ctx.now_ns
        round_trip_ns = max((m.link.round_trip_ns for m in self._roster.present()), default=0)
        travel_ns = STRAGGLER_ROUND_TRIPS * min(round_trip_ns, self._config.liveness_timeout_ns)
        wait_ns = max(now_ns - self._began_ns, self._config.liveness_timeout_ns, self._worth_ns(), travel_ns)
        self._latest_ns = min(self._latest_ns, now_ns + wait_ns)
        self._slots.final_deadline_ns = self._deadline_ns = min(self._deadline_ns, self._latest_ns)

    def _worth_ns(self) -> int:
        """Return the time in which the strongest learner would train the missing work. Old work counts for nothing."""
        fresh_ns = FRESH_ROUNDS * self._config.fragments * self._slots.interval_ns
        missing = [m for m in self._roster.returning() if not _has_delivered(m)]
        tokens = sum(self._roster.throughput(m) * min(m.unmerged_ns, fresh_ns) for m in missing)
        return int(tokens / max(map(self._roster.throughput, self._strongest)))

    def _final(self) -> bool:
        self._dismiss_uploaders()
        self.move("settled", ReasonCode.ALL_SLOTS_SETTLED)
        self._set_deadline()
        self._slots.final_deadline_ns = self._deadline_ns
        self._slots.open_final()
        self._strongest = self._find_strongest()
        for member in self._roster.present():
            self._ctx.send(member.stream, FinalRound(self._fragments.versions()))
        return True

    def _close_or_settle_final(self) -> bool:
        if self._slots.settled:
            if not self._checkpoints.demand():  # the learners are the only other copy of the model
                return False
            self.move("settled", ReasonCode.LAST_WORK_MERGED)
            if not self.stopping:
                report_unread(self._ctx)
            self._set_deadline()
            for member in self._roster.present():
                self._ctx.send(member.stream, Finished(self._fragments.versions()))
            return True
        if any(map(_has_delivered, self._strongest)):
            self._hurry()
        if not any(slot.state == "final" for slot in self._slots.live.values()):
            return False
        assert self._deadline_ns is not None
        expected = [m for m in self._roster.returning() if m.adopted and not m.declared]
        late = self._ctx.now_ns >= self._deadline_ns
        if expected and not late:
            return False
        missing = ", ".join(m.session.name for m in self._roster if m.adopted and not m.declared)
        if missing:
            self._ctx.notice(f"the run finishes without {missing}; work that they had not sent is lost")
        self._slots.close_final(ReasonCode.TIME_OVER if expected else ReasonCode.ALL_DECLARED)
        return True

    def _end(self) -> bool:
        assert self._deadline_ns is not None
        if not self._checkpoints.demand():  # the final one may have turned out damaged
            return False
        if not any(m.present or m.adopted for m in self._roster.returning()):
            self.move("all left", ReasonCode.ALL_LEFT)
        elif self._ctx.now_ns >= self._deadline_ns:
            self.move("time over", ReasonCode.LEAVE_WAIT_OVER)
        else:
            return False
        for member in list(self._roster):
            self._roster.end(member, Reason(ReasonCode.RUN_OVER))
        self._ctx.act(RunOver())
        return True

    def send_phase(self, member: Member) -> None:
        """Repeat the messages of the current phase to a learner that connects."""
        # A run that was stopped while its values were lost drains only once they are back.
        stopped = self.phase == "running" and self._slots.closed >= self._slots.last
        if stopped or self.phase in ("draining", "final", "finished"):
            self._ctx.send(member.stream, Finishing(self._slots.last))
        if self._fragments.lost:
            return
        if self.phase == "final":
            self._ctx.send(member.stream, FinalRound(self._fragments.versions()))
        if self.phase == "finished":
            self._ctx.send(member.stream, Finished(self._fragments.versions()))

    def moved(self) -> None:
        """Extend the finish to a liveness timeout from now, because bulk bytes moved.

        The average upload time alone is a poor limit if downloads or round trips dominate, or if no upload has
        completed yet.
        """
        if self.phase not in ("final", "finished") or self._deadline_ns is None:
            return
        until_ns = min(self._ctx.now_ns + self._config.liveness_timeout_ns, self._latest_ns)
        self._deadline_ns = max(self._deadline_ns, until_ns)
        self._slots.final_deadline_ns = self._deadline_ns

    def clock_jumped(self, gap_ns: int) -> None:
        """Extend the deadlines after the syncer was suspended or its values were lost: nobody could upload."""
        if self._deadline_ns is not None:
            self._deadline_ns += gap_ns
            self._latest_ns += gap_ns
        if self._slots.final_deadline_ns is not None:
            self._slots.final_deadline_ns += gap_ns

    def next_deadline_ns(self) -> int | None:
        """Return when the phase may change because of time alone."""
        if self.phase == "waiting" and self._first_ready_ns is not None:
            return self._first_ready_ns + self._start_wait_ns()
        return self._deadline_ns
