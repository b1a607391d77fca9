"""Measures whether updates from the run raise this learner's loss, which suggests undeclared private data."""

from __future__ import annotations

UPDATES_FIRST, UPDATES_MAX = 20, 640
"""Updates per measurement. The number doubles, so that large jumps show early and small ones later."""
SIGMAS = 4
"""Noise between batches raises the loss after half of the updates. Jumps must exceed that by this many standard
deviations."""
RATIO_MAX = 1e6
"""Keeps the ratio finite, as the wire requires."""


class LossJumps:
    """Compares the loss of the step before each update with that of the step after it."""

    def __init__(self) -> None:
        self.ratio = 0.0
        """Mean loss after an update divided by the mean loss before it; 0 unless most updates raise the loss."""
        self._last: float | None = None
        self._pairs: list[tuple[float, float]] = []
        self._updates = UPDATES_FIRST

    def stepped(self, loss: float | None, *, follows_update: bool) -> None:
        """Record the loss of a step."""
        if follows_update and loss is not None and self._last is not None:
            self._pairs.append((self._last, loss))
        self._last = loss
        if len(self._pairs) == self._updates:
            self._measure()

    def _measure(self) -> None:
        before_sum, after_sum = map(sum, zip(*self._pairs, strict=True))
        rises = sum(after > before for before, after in self._pairs)
        jumps = 2 * rises >= self._updates + SIGMAS * self._updates**0.5 and 0 < before_sum < after_sum
        self.ratio = min(after_sum / before_sum, RATIO_MAX) if jumps else 0.0
        self._pairs, self._updates = [], min(2 * self._updates, UPDATES_MAX)
