"""Leases of rows without a syncer."""

from __future__ import annotations

from atoll.learner.data.leases import ReaderSetup
from atoll.learner.data.rank_data import RankData
from atoll.learner.machine.shared_rows import RowLease
from atoll.protocol.data_messages import ONLY_BLOCK, Piece

ROWS = 1000
STEP_NS = 10**8


class Reader(RankData):
    """A learner whose first lease has `leased` rows, or these ranges."""

    def __init__(self, leased: int | list[range] = ROWS, rank: int = 0, ranks: int = 1) -> None:
        super().__init__(ReaderSetup("r", rank=rank, ranks=ranks, has_one_process=ranks == 1))
        self._leased = [range(leased)] if isinstance(leased, int) else leased
        self.now_ns = 0
        self.start_requests()

    def _wait_for_first_leases(self, key: int, identity: int) -> None:
        self.lease(*self._leased)

    def lease(self, *ranges: range) -> None:
        pieces = tuple(Piece(1, 0, ONLY_BLOCK, rows.start, rows.stop) for rows in ranges)
        self.rows.apply(RowLease(self.rows.key, pieces))

    @property
    def read(self) -> tuple[int, int]:
        """The rows that the loop has received with a lease, and without one."""
        unleased = self.requests.unleased_samples
        return self.requests.samples - unleased, unleased

    def step(self) -> None:
        self.now_ns += STEP_NS
        self.rows.record_step(self.now_ns)
