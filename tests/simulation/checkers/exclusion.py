"""R42: only a faulty learner is excluded, and an excluded one has no part in the run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import FleetLine, OutcomeLine, ReadLine, Record, ReportLine
from atoll.syncer.machine.events import Merge

if TYPE_CHECKING:
    from tests.simulation.world import World


class Exclusion:
    """Follows the list of excluded names on the tape."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.names: set[str] = set()
        self.ever: set[str] = set()
        self._merging: set[int] = set()
        """Slots whose inputs were chosen. A repeated merge keeps them."""
        self._epochs = 0.0

    def read(self, record: Record) -> None:
        match record:
            case FleetLine():
                self._listed(record)
            case OutcomeLine() if record.reason.code == ReasonCode.DISAGREES:
                assert record.id.session.name in self.names, f"{record.id} was refused, but is not excluded"
            case ReadLine() if record.session.name in self.names:
                assert not record.read, f"{record.session} is excluded, but its rows count as read"
            case ReadLine() if record.refused:
                assert record.session.name in self.ever, f"rows of {record.session} are refused without an exclusion"
            case ReportLine():
                counted = record.epochs > self._epochs
                assert not (counted and record.session.name in self.names), f"passes of {record.session} count"
                self._epochs = record.epochs

    def _listed(self, record: FleetLine) -> None:
        self.names = set(record.excluded)
        self.ever |= self.names
        assert self.names <= self._world.faulty, f"a sound learner is excluded: {self.names}"
        assert not self.names or not (record.private or self._world.config.locked), "this run may only warn"

    def merges(self, action: Merge) -> None:
        names = {each.id.session.name for each in action.inputs}
        assert action.slot in self._merging or not names & self.names, f"slot {action.slot} merges {names}"
        self._merging.add(action.slot)

    def check(self) -> None:
        """After each event of the syncer."""
        checkers = self._world.checkers
        assert not self.names or checkers.settings.now("exclusion"), "exclusion is off"
        for member in checkers.shadow.members.values() if self.ever else ():
            listed = member.session.name in self.names
            assert member.state != ("ready" if listed else "excluded"), f"{member.session} is {member.state}"
