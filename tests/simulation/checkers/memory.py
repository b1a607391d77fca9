"""Contributions never use more memory than allowed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from atoll.protocol.messages import ContributionId
from atoll.syncer.machine.events import Accept

if TYPE_CHECKING:
    from tests.simulation.world import World


class Room:
    """Counts admitted bytes again."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._inside: dict[ContributionId, Accept] = {}

    def accepted(self, action: Accept) -> None:
        """Its bytes may come."""
        memory_bytes = self._world.syncer.memory_bytes
        self._inside[action.id] = action
        if memory_bytes is None:
            return
        inside = [each.announce for each in self._inside.values()]
        if sum(each.size_bytes for each in inside) > memory_bytes:
            slots = {each.slot for each in inside}
            assert len(slots) == 1, f"slots {slots} exceed the memory of {memory_bytes} bytes, which only one slot may"

    def restart(self) -> None:
        """Nothing is in memory."""
        self._inside.clear()

    def freed(self, contribution: ContributionId) -> None:
        """It takes no room any more."""
        self._inside.pop(contribution, None)
