"""R16: every row of the shared data has one outcome, and none is lost."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.support.row_positions import leased_until, unread_ranges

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

    def check(self) -> None:
        """No position is both free and leased, or leased twice."""
        if self._world.dataset_rows:
            for earlier, later in itertools.pairwise(unread_ranges(self._world.syncer.core._ctx.data)):
                assert earlier.stop <= later.start, "a row has two outcomes"

    def check_end(self) -> None:
        """Whatever counts as read was received by a training loop."""
        if self._world.dataset_rows:
            ledger = self._world.syncer.core._ctx.data
            unread = set(itertools.chain(*unread_ranges(ledger)))
            lost = [position for position in range(leased_until(ledger)) if position not in self.times]
            assert unread.issuperset(lost), f"rows that nobody has read count as read: {lost[:5]}"
