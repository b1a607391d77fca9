"""Quorum, grace and closing happen exactly when declared."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from atoll.protocol.config import length_in
from atoll.protocol.messages import SessionId
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import ClosedLine, OutcomeLine, PhaseLine, QuorumLine, Record, SettingsLine, SlotLine
from tests.simulation.checkers.shadow import AVERAGE_YOUNG, Shadow, ShadowContribution, ShadowMember

if TYPE_CHECKING:
    from tests.simulation.world import World

BUSY = ("waiting", "merging", "committing")
SOLE_ROUNDS = 2
FINISH_PATIENCE = 10


@dataclass(slots=True)
class _Slot:
    number: int
    fragment: int
    quorum_ns: int
    grace_ns: int
    closed_ns: int | None = None
    participants: list[ShadowContribution] = field(default_factory=list)
    void: bool = False
    """The syncer died with it."""


@dataclass(slots=True)
class _Mean:
    """Exponential moving average."""

    rate: float
    value: float | None = None
    count: int = 0

    def add(self, sample: float, least: float) -> None:
        """After 8 samples one counts at most 4 averages, or `least`."""
        if self.count >= AVERAGE_YOUNG:
            sample = min(sample, max(4 * (self.value or 0.0), least))
        self.count += 1
        self.value = sample if self.value is None else self.value + self.rate * (sample - self.value)


class Pace:
    """Reads the tape line by line, before the shadow takes each line in."""

    def __init__(self, world: World, shadow: Shadow) -> None:
        self._world = world
        self._config = world.config
        self._shadow = shadow
        self._slots: dict[int, _Slot] = {}
        self._closed: set[int] = set()
        self._phase = "waiting"
        self._phase_ns = 0
        self._first_ready_ns: int | None = None
        slot_steps = world.config.interval // world.config.fragments
        self._last = -(-world.first_plan.length.steps // slot_steps) or world.slots
        """N: steps are rounded up to whole slots (R1, R22)."""
        self._length_slots = self._last
        self._stopped = False
        self._quorum_wait = _Mean(world.config.average_rate)
        self._sync = _Mean(world.config.average_rate)
        self._sole: tuple[SessionId, int] | None = None
        self._warnings = 0

    def restart(self) -> None:
        """What it had begun is empty, or open again where it is of the last round; waits are counted anew."""
        rate = self._config.average_rate
        now_ns = self._world.clock.now_ns
        self._quorum_wait = _Mean(rate)
        self._sync = _Mean(rate)
        self._sole = self._first_ready_ns = None
        self._phase_ns = now_ns
        self._closed |= set(range(1, self._shadow.reached + 1))
        for number, slot in list(self._slots.items()):
            slot.void = True
            if number > self._last:
                self._closed.discard(number)
                del self._slots[number]

    def read(self, record: Record) -> None:
        match record:
            case QuorumLine():
                self._quorum(record)
            case ClosedLine():
                self._close(record)
            case OutcomeLine():
                self._outcome(record)
            case SlotLine():
                self._settled(record)
            case PhaseLine():
                self._moved(record)
            case SettingsLine() if record.progress is not None:
                self._length_slots = self._config.slots_in(length_in(record.changes))
                self._last = self._length_slots
                self._keep_slots_for_the_rest(record.slot - 1, record.progress)

    @property
    def _is_restarting(self) -> bool:
        """Whether the line was committed by a syncer that died before it learned so."""
        return not self._world.syncer.core.roster.term

    @property
    def _may_skip_quorum(self) -> bool:
        """Whether the work of learners that have left needs no quorum: nobody trains, or the run pauses (R31)."""
        slots = self._world.syncer.core.slots
        all_wait = all(member.has_stopped for member in self._shadow.ready())
        return not self._shadow.ready() or slots.pausing or (slots.is_flushing and all_wait)

    def _step_ns(self) -> int:
        step_ns = self._shadow.kth_step_ns()
        return int(step_ns) if step_ns is not None else self._config.liveness_timeout_ns

    # ------------------------------------------------------------ quorum and grace

    def _votes(self, number: int) -> int:
        ready = self._shadow.ready()
        if self._config.mode != "decoupled":
            return sum(any(c.announce.slot >= number for c in m.open.values()) for m in ready)
        return sum(map(self._shadow.votes, ready))

    def _quorum(self, record: QuorumLine) -> None:
        shadow = self._shadow
        number = record.slot
        assert self._phase == "running", "a slot opens only while the run goes on"
        assert not self._somebody_returns(), "a slot begins before all are back, or have had a timeout for it (R5)"
        assert number == shadow.reached + 1, "quorums come in slot order, one at a time"
        assert number <= self._last, "no regular slot after the last"
        assert record.ready == len(shadow.ready()), f"{record.ready} ready, in truth {len(shadow.ready())}"
        leaving = not record.needed and self._may_skip_quorum
        assert leaving or record.needed == shadow.needed(), f"K_eff {record.needed}, by R3 {shadow.needed()}"
        votes = self._votes(number)
        is_complete = not self._world.length.steps and record.progress == 1
        assert is_complete or votes >= record.needed, f"slot {number}: {votes} of {record.needed} clocks"
        first_ns = shadow.first_ns if shadow.first_ns is not None else record.now_ns
        assert record.first_ns == first_ns, f"slot {number}: the first clock came at {first_ns}"
        self._quorum_wait.add(record.now_ns - first_ns, self._step_ns())
        assert record.quorum_wait_ns == int(self._quorum_wait.value or 0)
        assert record.sync_ns == int(self._sync.value or 0)
        self._grace(record)
        self._slots[number] = _Slot(number, number % self._config.fragments, record.now_ns, record.grace_ns)
        if record.needed and record.progress < 1 and not self._config.locked:
            clock = sorted(m.clock for m in shadow.ready() if not m.surplus)[-record.needed]
            assert 0 <= clock - record.steps < self._config.slot_steps, f"{record.steps} of {clock} steps count (R2)"
        shadow.reach(record)
        if record.progress >= 1:
            self._last = number
        elif not record.needed:
            self._keep_slots_for_the_rest(number, record.progress)

    def _keep_slots_for_the_rest(self, reached: int, progress: float) -> None:
        """Slots without a quorum come on top of the run's length (R31)."""
        if self._world.length.steps:
            self._last = max(self._last, reached + round((1 - progress) * self._length_slots))

    def _grace(self, record: QuorumLine) -> None:
        """Eq. 3, strictly below one step."""
        config = self._config
        step_ns = self._shadow.kth_step_ns()
        is_budget_spent = self._world.length.tokens and record.progress == 1
        if config.mode != "decoupled" or step_ns is None or is_budget_spent:
            assert record.grace_ns == 0, "grace without a known step, or beyond the budget"
            return
        assert record.step_ns == int(step_ns), f"K-th fastest step {record.step_ns}, by R5 {int(step_ns)}"
        factor = self._world.checkers.settings.at(record.slot)["grace_factor"]
        waits_ns = (self._quorum_wait.value or 0) + (self._sync.value or 0)
        window_ns = max(0.0, min(factor * (config.overlap * step_ns - waits_ns), step_ns - 1))
        assert abs(record.grace_ns - window_ns) <= 1, f"grace {record.grace_ns}, by Eq. 3 {window_ns:.0f}"
        assert record.grace_ns < max(step_ns, 1), "grace is strictly below one step"

    # ------------------------------------------------------------ closing

    def _naming(self, number: int) -> list[ShadowContribution]:
        return [c for m in self._shadow.members.values() for c in m.open.values() if c.announce.slot == number]

    def _all_ready_announced(self, number: int) -> bool:
        """R5: every ready learner has announced *for t*; nobody ready is nobody to wait for, but no reason either."""
        ready = self._shadow.ready()
        fragment = number % self._config.fragments
        return bool(ready) and all(fragment in m.open and m.open[fragment].announce.slot == number for m in ready)

    def _close(self, record: ClosedLine) -> None:
        shadow = self._shadow
        number = record.slot
        now_ns = record.now_ns
        assert number not in self._closed, f"slot {number} closed twice"
        serves = number % self._config.fragments
        assert record.fragment == serves, f"slot {number} serves fragment {serves}, not {record.fragment} (R1)"
        self._closed.add(number)
        if number > self._last:
            self._slots[number] = _Slot(number, record.fragment, now_ns, 0)
            self._close_final(record)
        else:
            self._close_regular(record, self._slots[number])
        slot = self._slots[number]
        naming = self._naming(number)
        inside = {c.id for c in naming}
        assert set(record.participants) == inside, f"slot {number}: participants are those announced by now (R5)"
        assert record.ready == len(shadow.ready()), "ready is a number of its own"
        present = sum(m.present for m in shadow.members.values())
        assert record.live == present, f"{record.live} live, in truth {present}"
        slot.closed_ns = now_ns
        slot.participants = naming

    def _close_regular(self, record: ClosedLine, slot: _Slot) -> None:
        now_ns = record.now_ns
        reason = record.reason.code
        assert record.waited_ns == now_ns - slot.quorum_ns, "each wait is recorded with its numbers"
        if reason == ReasonCode.ALL_ANNOUNCED:
            assert self._all_ready_announced(slot.number), f"slot {slot.number}: not all ready learners announced"
        elif reason == ReasonCode.NEXT_QUORUM:
            early = self._may_skip_quorum or self._world.checkers.budget.may_be_complete()
            assert early or self._votes(slot.number + 1) >= self._shadow.needed()
        elif reason == ReasonCode.PAUSING:
            assert self._may_skip_quorum, f"slot {slot.number} closed without a quorum"
        else:
            assert now_ns >= slot.quorum_ns + slot.grace_ns, f"slot {slot.number} closed in its grace: {reason}"
        self._watch_alone(record)

    def _watch_alone(self, record: ClosedLine) -> None:
        """Count the warnings that are due because one learner fills the slots by itself."""
        sessions = {each.session for each in record.participants}
        if len(sessions) != 1 or record.ready < 2:
            self._sole = None
            return
        [session] = sessions
        count = self._sole[1] + 1 if self._sole is not None and self._sole[0] == session else 1
        self._sole = (session, count)
        self._warnings += count == SOLE_ROUNDS * self._config.usual_stretch * self._config.fragments

    def _close_final(self, record: ClosedLine) -> None:
        """R22: whoever may yet upload is waited for, while bytes of theirs move, for at most 10 bounds."""
        assert self._phase == "final", "the last slots close in the finish"
        now_ns = record.now_ns
        timeout_ns = self._config.liveness_timeout_ns
        may_hurry = not self._config.locked and not self._world.checkers.budget.private
        if (
            may_hurry
            and now_ns >= self._phase_ns + timeout_ns
            and any(m.declared for m in self._shadow.members.values())
        ):
            return
        for member in self._shadow.members.values():
            received = member.present or (member.state == "away" and now_ns < member.last_sign_ns + timeout_ns)
            if not (received and member.adopted) or member.declared:
                continue
            patient = now_ns - self._phase_ns >= FINISH_PATIENCE * timeout_ns
            stands = now_ns >= max(member.moved_ns, self._phase_ns) + timeout_ns
            assert patient or stands, f"the last round ends while bytes of {member.session} move (R22)"

    # ------------------------------------------------------------ collecting

    def _owner(self, contribution: ShadowContribution) -> ShadowMember:
        return self._shadow.members[contribution.session]

    def _may_end(self, slot: _Slot, now_ns: int) -> bool:
        """R5: whether collecting may, and so must, end now."""
        config = self._config
        timeout_ns = config.liveness_timeout_ns
        missing = [c for c in slot.participants if not c.complete and not c.settled]
        if not any(self._owner(c).reachable and (c.held or now_ns < c.progress_at_ns + timeout_ns) for c in missing):
            return True
        if any(c.held for c in missing):
            return False
        if slot.number > self._last:
            return now_ns >= self._phase_ns + timeout_ns
        if config.mode != "decoupled":
            return False
        step_ns = self._step_ns()
        assert slot.closed_ns is not None
        start_ns = slot.closed_ns + max((c.kept_back_ns for c in slot.participants), default=0)
        all_late = len(slot.participants) >= len(self._shadow.ready())
        all_late &= not any(c.complete and not c.settled for c in slot.participants)
        if now_ns >= start_ns + max(config.interval * step_ns // 2, timeout_ns if all_late else 1):
            return True
        counted = [c for c in slot.participants if c.session.name not in self._world.checkers.exclusion.names]
        complete = sum(c.complete and not c.settled for c in counted)
        enough = complete >= min(self._shadow.needed(uploads=True), len(counted))
        return enough and now_ns >= start_ns + config.overlap * step_ns

    def _outcome(self, record: OutcomeLine) -> None:
        """A contribution is missed only for a reason that is true."""
        session = record.id.session
        reason = record.reason.code
        member = self._shadow.members[session]
        if reason == ReasonCode.BYTES_LATE:
            slot = self._slots[record.slot]
            assert self._may_end(slot, record.now_ns), f"slot {record.slot} did not wait for {session}'s bytes (R5)"
            mine = [c for c in slot.participants if c.id == record.id]
            assert [c.complete for c in mine] == [False], f"{session}'s bytes were in"
        elif reason == ReasonCode.SLOT_CLOSED:
            assert record.slot in self._closed, f"slot {record.slot} had not closed"
        elif reason == ReasonCode.NOT_READY:
            assert member.state not in ("ready", "excluded"), f"{session} was {member.state}"
        elif reason == ReasonCode.RUN_ENDING:
            assert self._phase != "running" or record.slot > self._last, f"{session} was refused and the run goes on"
        elif reason == ReasonCode.STALE:
            newest_n = self._world.checkers.tape.version_of(record.id.fragment)
            age = newest_n - member.open[record.id.fragment].announce.anchor.n
            assert age > self._config.stale_max, f"{session} was {age} versions behind, which may be (R6)"
        elif reason == ReasonCode.LEARNER_GONE:
            mine_open = member.open.get(record.id.fragment)
            assert mine_open is None or not mine_open.complete, (
                f"{session}: a complete contribution outlives its learner"
            )

    def _settled(self, record: SlotLine) -> None:
        slot = self._slots.get(record.slot)
        assert slot is not None, f"slot {record.slot} settles and was never open"
        if slot.void:
            assert not record.merged, f"slot {record.slot} was begun by a syncer that died, and is merged"
            del self._slots[record.slot]
            return
        assert slot.closed_ns is not None, f"slot {record.slot} settles before it closed"
        merged = {m.id for m in record.merged}
        for c in slot.participants:
            key = c.id
            assert c.settled or key in merged, f"slot {record.slot}: {key} has no outcome"
            if key in merged:
                assert c.complete, f"{key} was merged before its bytes were in"
                [one] = [m for m in record.merged if m.id == key]
                told = (one.c_steps, one.c_tokens, one.own_step, tuple(one.anchor))
                was = (c.announce.c_steps, c.announce.c_tokens, c.announce.own_step, tuple(c.announce.anchor))
                assert told == was, f"{key} was announced as {was} and merged as {told}"
        inside = {c.id for c in slot.participants}
        assert merged <= inside, f"slot {record.slot} merged what did not take part: {merged - inside}"
        del self._slots[record.slot]
        if record.merged and not self._is_restarting:
            self._sync.add(self._world.clock.now_ns - slot.closed_ns, self._step_ns())

    # ------------------------------------------------------------ the run

    def _moved(self, record: PhaseLine) -> None:
        config = self._config
        phase = record.phase
        if phase == "running":
            self._note_first_ready()
            waited = self._first_ready_ns is not None and (record.now_ns >= self._first_ready_ns + config.start_wait_ns)
            assert len(self._shadow.ready()) >= self._world.first_plan.sites or waited, "slots began too early (R22)"
            for member in self._shadow.members.values():
                if self._world.first_plan.sites > 1 and member.present and member.reported_at_ns:
                    member.reported_at_ns = record.now_ns
        if phase == "draining":
            assert self._last == self._world.syncer.core.slots.last, "the run ends with another slot than it should"
            assert self._last in self._closed or self._last == 0, "the run ends before its last slot closed"
        if phase == "final":
            assert not self._slots, f"the last round begins while slots {list(self._slots)} are open"
        if phase == "finished":
            assert not self._slots, "the run ends and slots are open"
        self._phase = phase
        self._phase_ns = record.now_ns

    def stopped(self) -> None:
        """Ctrl-C was taken: the newest slot that has its quorum is the last (R22)."""
        if self._phase in ("waiting", "running") and not self._stopped:
            self._stopped = True
            self._last = self._shadow.reached

    def _note_first_ready(self) -> None:
        if self._first_ready_ns is None and self._shadow.ready():
            self._first_ready_ns = self._world.clock.now_ns

    def after(self) -> None:
        """After each event of the syncer: nothing that is due is left undone."""
        world = self._world
        shadow = self._shadow
        self._note_first_ready()
        if world.syncer.core.ended:
            return
        if world.syncer.core.shards.away:
            return  # nothing begins, and nothing ends, until all are back (R21)
        live = world.syncer.core.slots.live
        now_ns = world.clock.now_ns
        for slot in self._slots.values():
            if slot.closed_ns is not None and not slot.void and live[slot.number].state == "collecting":
                late = slot.number <= self._last and self._may_end(slot, now_ns)
                assert not late, f"slot {slot.number} still collects (R5)"
        if self._phase != "running":
            return
        current = self._slots.get(shadow.reached)
        if current is not None and current.closed_ns is None:
            assert not self._all_ready_announced(current.number), f"slot {current.number} waits and all have announced"
            assert now_ns < current.quorum_ns + current.grace_ns, f"slot {current.number} is open beyond its grace"
        self._quorum_in_time()

    def _quorum_in_time(self) -> None:
        number = self._shadow.reached + 1
        slots = self._world.syncer.core.slots
        if number > self._last or not self._shadow.ready():
            return
        fragment = number % self._config.fragments
        if any(s.fragment == fragment and s.state in BUSY for s in slots.live.values()):
            return
        if self._somebody_returns() or slots.pausing or fragment in self._world.syncer.core.fragments.lost:
            return
        assert self._votes(number) < self._shadow.needed(), f"slot {number} has its quorum and does not open (R2)"

    def _somebody_returns(self) -> bool:
        """After a restart, slots wait up to the liveness timeout for learners that were ready (R5)."""
        return any(member.stream == -1 for member in self._shadow.ready())

    @property
    def warnings_due(self) -> int:
        """Number of warnings due because one learner fills the slots by itself."""
        return self._warnings
