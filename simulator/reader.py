"""A learner's data loader in virtual time: draws rows of the shared data ahead of the training loop (R16)."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from atoll.learner.data.rank_data import RankData
from atoll.protocol.data_messages import DataRequest, DataSet


class SimReader(RankData):
    """Reads batches of `batch_rows`, and holds `ahead` batches ready."""

    def __init__(self, dataset_rows: int, batch_rows: int, ahead: int) -> None:
        super().__init__()
        self.start_requests()
        if dataset_rows:
            self._feed = self.open_rows(DataSet(dataset_rows), is_uneven=False)
            self._positions = self._feed.positions()
        self.rows.first_rows = 16 * batch_rows
        self._batch_rows = batch_rows
        self._ahead = ahead
        self._held: deque[int] = deque()

    def next_batch(self) -> Sequence[int]:
        """Return the positions of the next batch; none while the first lease is on its way."""
        if not self.rows.stop:
            return ()
        while len(self._held) < (1 + self._ahead) * self._batch_rows:
            self._held.append(next(self._positions))
            self._feed.report_drawn()
        return [self._held.popleft() for _ in range(self._batch_rows)]

    def stepped(self, now_ns: int) -> DataRequest | None:
        """Record the rows drawn so far, and return a request for more rows if one is due."""
        if self.rows.dataset is None:
            return None
        self.rows.record_step(now_ns)
        return self.next_request(now_ns)
