"""Measures whether updates from the run raise this learner's loss, which suggests undeclared private data."""

from __future__ import annotations

from torch import Tensor

from atoll.learner.loss_sum import LossSum

UPDATES_FIRST, UPDATES_MAX = 20, 640
"""Updates per measurement. The number doubles, so that large jumps show early and small ones later."""
SIGMAS = 4
"""Noise between batches raises the loss after half of the updates. Jumps must exceed that by this many standard
deviations."""
RATIO_MAX = 1e6
"""Keeps the ratio finite, as the wire requires."""


class LossJumps:
    """Compares the loss of the step before each update with that of the step after it. Never waits for the GPU."""

    def __init__(self) -> None:
        self.ratio = 0.0
        """Mean loss after an update divided by the mean loss before it; 0 unless most updates raise the loss."""
        self._last: float | Tensor | None = None
        self._updated = False
        self._begin(UPDATES_FIRST)

    def _begin(self, updates: int) -> None:
        self._count, self._updates = 0, updates
        self._before, self._after, self._rises = LossSum(), LossSum(), LossSum()

    def updated(self) -> None:
        """Record that an update is applied before the next step."""
        self._updated = True

    def stepped(self, loss: float | Tensor | None) -> None:
        """Record the loss of a step."""
        # A copy, because scripts that accumulate the loss reuse its tensor.
        loss = loss.detach().clone() if isinstance(loss, Tensor) else loss
        if self._updated and loss is not None and self._last is not None:
            self._compare(self._last, loss)
        self._last, self._updated = loss, False

    def _compare(self, before: float | Tensor, after: float | Tensor) -> None:
        for total, value in ((self._before, before), (self._after, after), (self._rises, after > before)):
            total.add(1, value)
        self._count += 1
        if self._count < self._updates - 1:  # on a GPU, each reading returns the previous one
            return
        before_sum, after_sum, rises = (total.read() for total in (self._before, self._after, self._rises))
        if self._count == self._updates:
            jumps = 2 * rises >= self._count + SIGMAS * self._count**0.5 and 0 < before_sum < after_sum
            self.ratio = min(after_sum / before_sum, RATIO_MAX) if jumps else 0.0
            self._begin(min(2 * self._updates, UPDATES_MAX))
