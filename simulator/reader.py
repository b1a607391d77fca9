"""A learner's data loader in virtual time: draws rows of the shared data ahead of the training loop (R16)."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from atoll.learner.data.leases import Leases
from atoll.protocol.data_messages import DataRequest


class SimReader(Leases):
    """Reads batches of `batch_rows`, and holds `ahead` batches ready."""

    def __init__(self, dataset_rows: int, batch_rows: int, ahead: int) -> None:
        super().__init__()
        self.start_requests()
        if dataset_rows:
            self.share(dataset_rows)
        self.rows.first_rows = 16 * batch_rows
        self._batch_rows = batch_rows
        self._ahead = ahead
        self._held: deque[int] = deque()

    def next_batch(self) -> Sequence[int]:
        """Return the positions of the next batch; none while the first lease is on its way."""
        if not self.rows.dataset_rows or self.rows.waiting:
            return ()
        while len(self._held) < (1 + self._ahead) * self._batch_rows:
            self._held.append(self.rows.at(self.drawn).start)
            self.drawn += 1
        return [self._held.popleft() for _ in range(self._batch_rows)]

    def stepped(self, now_ns: int) -> DataRequest | None:
        """Record the rows drawn so far, and return a request for more rows if one is due."""
        if not self.rows.dataset_rows:
            return None
        self.rows.record_step(self.drawn, now_ns)
        return self.next_request(now_ns)
