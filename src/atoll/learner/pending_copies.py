"""GPU copies that have started and not finished, in order."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import takewhile

from atoll.errors import AtollError
from atoll.learner.machine.events import Captured, UpdateApplied
from atoll.learner.pytorch.gpu.streams import Event


@dataclass(frozen=True, slots=True)
class PendingCopy:
    """A copy in progress. After its mark is reached, `end` does the rest at a boundary."""

    mark: Event | None
    """None: there is nothing to wait for."""
    end: Callable[[], None]

    @property
    def ready(self) -> bool:
        """Whether `end` may be called."""
        return self.mark is None or self.mark.query()

    def finish(self) -> None:
        """Wait for the mark, then end the copy."""
        if self.mark is not None:
            self.mark.synchronize()
        self.end()


DONE = PendingCopy(None, lambda: None)


class PendingCopies:
    """Copies in order. All ranks of a learner have the same ones, and end equally many at each boundary."""

    def __init__(self) -> None:
        self._begun: deque[tuple[PendingCopy, Captured | UpdateApplied]] = deque()

    def __len__(self) -> int:
        return len(self._begun)

    def add(self, copy: PendingCopy, done: Captured | UpdateApplied) -> None:
        """Append a copy. done: event for the learner's state machine when it ends."""
        self._begun.append((copy, done))

    @property
    def ready(self) -> int:
        """Number of copies, from the oldest on, that can end now."""
        return sum(1 for _ in takewhile(lambda begun: begun[0].ready, self._begun))

    def end(self, count: int) -> Iterator[Captured | UpdateApplied]:
        """End the `count` oldest copies, one after another, waiting for each."""
        for _ in range(count):
            copy, done = self._begun.popleft()
            copy.finish()
            yield done

    def drop(self) -> None:
        """Forget all copies, once nothing moves any more."""
        while self._begun:
            copy, _ = self._begun.popleft()
            if copy.mark is not None:
                with contextlib.suppress(AtollError):  # another rank is gone
                    copy.mark.synchronize()
