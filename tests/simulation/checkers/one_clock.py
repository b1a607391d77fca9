"""A run trains the same, whatever restarts. These checks use what learners really did, not the syncer's formulas."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from atoll.protocol.messages import SessionId
from atoll.storage.tape.records import (
    MemberLine,
    QuorumLine,
    Record,
    RecoveredLine,
    ResumedLine,
    SlotLine,
    StartLine,
)

if TYPE_CHECKING:
    from tests.simulation.world import World

FRESH_ROUNDS = 6


class OneClock:
    """Follows the tape."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._config = world.config
        self._run_steps = 0
        self._stalled_slot = -(10**6)
        self._own_steps: dict[SessionId, int] = {}
        self._in_outage: dict[SessionId, int] = {}
        """For each session that has been ready since the newest outage: its step in the middle of that outage."""
        self._applied: dict[int, float] = defaultdict(float)
        """How often each fragment has received that step."""

    def read(self, record: Record) -> None:
        match record:
            case QuorumLine():
                self._find_outage(record)
            case SlotLine() if not self._config.locked and self._config.weighting == "auto":
                self._counts_once(record)
            case MemberLine():
                self._in_outage.pop(record.session, None)
            case RecoveredLine() if record.undone_merges:
                self._applied[record.fragment] = 0.0
            case ResumedLine():
                self._in_outage = {}
            case StartLine() if self._world.first_plan.sites > 1:
                self._nobody_has_trained()

    def _find_outage(self, line: QuorumLine) -> None:
        before = self._own_steps
        ready = self._world.checkers.shadow.ready()
        self._own_steps = {each.session: each.machine.ledger.steps for each in self._world.sessions}
        if line.steps - self._run_steps >= line.stretch * (self._config.interval + self._config.slot_steps):
            is_separate = line.slot > self._stalled_slot + 3 * self._config.fragments
            trained = [m for m in ready if is_separate and m.reported_steps > before.get(m.session, 0) + 1]
            self._in_outage = {m.session: (before.get(m.session, 0) + m.reported_steps) // 2 for m in trained}
            self._applied = defaultdict(float)
            self._stalled_slot = line.slot
        self._run_steps = line.steps

    def _counts_once(self, line: SlotLine) -> None:
        weights = [each.weight / each.clip**2 for each in line.merged]
        for each, weight in zip(line.merged, weights, strict=True):
            has_step = each.own_step - each.c_steps < self._in_outage.get(each.id.session, -1) <= each.own_step
            if has_step and 0 <= line.slot - self._stalled_slot <= FRESH_ROUNDS * self._config.fragments:
                self._applied[line.fragment] += line.scale * weight / sum(weights)
        times = self._applied[line.fragment]
        assert times < 1.001, f"fragment {line.fragment} received the work of an outage {times:.2f} times (R43)"

    def _nobody_has_trained(self) -> None:
        for each in self._world.sessions:
            is_calm = not self._world.was_disturbed(each.session.name)
            assert not (is_calm and each.machine.ledger.steps), f"{each.session} trained while no slot could open"
