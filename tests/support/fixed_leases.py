"""Leases of rows without a syncer."""

from __future__ import annotations

from atoll.learner.data.leases import Leases
from atoll.protocol.messages import RowRange, RowsGranted

ROWS = 1000
STEP_NS = 10**8


class Reader(Leases):
    """A learner whose first lease has `leased` rows."""

    def __init__(self, leased: int = ROWS, rank: int = 0, ranks: int = 1) -> None:
        super().__init__()
        self.order_id = "r"
        self.rank = rank
        self.ranks = ranks
        self.has_one_process = ranks == 1
        self._leased = leased
        self.now_ns = 0

    def wait_for_rows(self) -> None:
        self.rows.receive(RowsGranted(1 + self.rows.loader, (RowRange(0, self._leased),), "", self.rows.loader))

    def step(self) -> None:
        self.now_ns += STEP_NS
        self.rows.record_step(self.drawn, self.now_ns)
