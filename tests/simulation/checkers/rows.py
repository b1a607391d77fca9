"""R16: every row of the shared data has one outcome, and none is lost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from atoll.storage.tape.data_state import RowSource

if TYPE_CHECKING:
    from tests.simulation.world import World


class Rows:
    """Compares the ledger with what the training loops have received. Positions count over all epochs."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.times: Counter[int] = Counter()
        """How often each position was received."""

    def received(self, positions: Sequence[int]) -> None:
        self.times.update(positions)

    @property
    def _source(self) -> RowSource:
        return next(iter(self._world.syncer.core.data.ledger.sources.values()), RowSource(0, 0))

    def _open(self) -> list[range]:
        """Ranges that are free, or leased and not read."""
        ledger = self._world.syncer.core.data.ledger
        leased = [each for share in ledger.held.values() for each in share.unread if not each.withdrawn]
        return [range(start, stop) for start, stop, *_ in [*self._source.free, *leased]]

    def check(self) -> None:
        """Free, leased and read positions are all there are, and none is two of them."""
        if self._world.dataset_rows:
            ledger = self._world.syncer.core.data.ledger
            still_open = self._open()
            assert ledger.read_once + sum(map(len, still_open)) == self._source.next, "a row has two outcomes, or none"

    def check_end(self) -> None:
        """Whoever counts as read was received by a training loop."""
        if self._world.dataset_rows:
            still_open = {position for each in self._open() for position in each}
            lost = [each for each in range(self._source.next) if each not in self.times]
            assert still_open.issuperset(lost), f"rows that nobody has read count as read: {lost[:5]}"
