"""Reads a stream whose files Atoll cannot lease, so that no two learners or sessions see the same batches in order.

A stream whose `set_epoch` has proven to shuffle it gets a seed of this learner's own. Any other is *divided*: its
batches are numbered, the syncer leases ranges of these numbers like rows, and the learner skips the rest.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Generator, Iterable, Iterator
from typing import Any

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases
from atoll.learner.data.sampler import leased_positions
from atoll.protocol.file_messages import ROWS_MAX

_log = logging.getLogger("atoll")
FIRST_BATCHES = 16
SKIP_SLOW_S = 30.0
SEEDS = 2**24
"""Limit on seeds. It is small, because `set_epoch` usually adds its argument to the stream's own seed."""
END = object()


def no_batches(loader: Any) -> ConfigError:
    """Return the error for a loader that yields nothing."""
    if isinstance(loader, Iterator):
        return ConfigError(
            f"the loader is a {type(loader).__name__}, which can be read only once, and it has ended; pass a "
            "DataLoader or a list, or a generator that never ends"
        )
    return ConfigError("the loader has no batches; check its dataset, batch_size and drop_last")


def batch_count(loader: Any) -> int:
    """Return the number of batches of a loader, or 0 if it is unknown."""
    try:
        return len(loader)
    except TypeError:
        return 0


def set_epoch(loader: Any, epoch: int) -> None:
    """Call `set_epoch` on a loader's data set and on the loader, where they have it."""
    for part in (getattr(loader, "dataset", ()), loader):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


class RepeatedStream:
    """An endless iterator over a loader without random access. It keeps its place from one epoch to the next.

    Args:
        loader: The stream. One that can be read only once ends this iterator, if `by_epoch` is set.
        seed: This learner's seed.
        leases: The learner's leases if the stream must be divided, else None.
        by_epoch: Read one batch ahead while the length is unknown, so that the first epoch ends on time.
    """

    def __init__(self, loader: Iterable[Any], seed: int, leases: Leases | None, *, by_epoch: bool) -> None:
        self.loader = loader
        self.length = batch_count(loader)
        self._by_epoch = by_epoch
        self._warned = False
        if leases is None:
            self.batches = self._repeat_passes(seed % SEEDS)
        else:
            self.batches = self._draw_leased_batches(leases)

    def _repeat_passes(self, seed: int) -> Generator[Any, None, None]:
        """Yield the loader's batches pass after pass, with a new seed for each pass."""
        for pass_number in itertools.count():
            set_epoch(self.loader, pass_number + seed)
            yield from self._one_pass()
            if self._by_epoch and isinstance(self.loader, Iterator):
                return

    def _one_pass(self) -> Iterator[Any]:
        """Yield the loader's batches once, and measure `length`."""
        count = 0
        batches = iter(self.loader)
        batch = next(batches, END)
        while batch is not END:
            count += 1
            if self._by_epoch and not self.length:
                following = next(batches, END)
                self.length = count if following is END else 0
                yield batch
                batch = following
            else:
                yield batch
                batch = next(batches, END)
        if not count:
            raise no_batches(self.loader)
        self.length = count

    def _draw_leased_batches(self, leases: Leases) -> Generator[Any, None, None]:
        """Yield the batches whose numbers are leased. To the syncer, they are the rows of an endless data set."""
        batches: Iterator[Any] = self._repeat_passes(0)
        first_batch = next(batches)
        batches = itertools.chain([first_batch], batches)
        # Drawing that batch has shown whether the stream itself uses `atoll.files` or `atoll.Sampler`.
        is_divided_inside = bool(leases.feeds.feeds) or leases.rows.dataset_rows not in (0, ROWS_MAX)
        if is_divided_inside:
            yield from batches
        next_number = 0
        last_leased = 0
        for index, number in leased_positions(leases, ROWS_MAX, FIRST_BATCHES, prefetched=0):
            if number < last_leased:  # Another learner has left this lease unread, so the stream must start over.
                batches = self._repeat_passes(0)
                next_number = 0
            # Skip ahead only to leased numbers. Without a lease, the numbers are at least ROWS_MAX / 2, and the learner
            # simply takes the next batch.
            if number < ROWS_MAX // 2:
                self._skip(batches, max(0, number - next_number))
                next_number = max(next_number, number)
                last_leased = number
            next_number += 1
            leases.drawn = index + 1
            yield next(batches)

    def _skip(self, batches: Iterator[Any], count: int) -> None:
        """Discard `count` batches, and warn once if that is slow."""
        warn_at_s = time.monotonic() + SKIP_SLOW_S
        while True:
            if self.length:  # Whole passes need not be read. The length may become known during this loop.
                count %= self.length
            if not count:
                return
            next(batches)
            count -= 1
            if not self._warned and time.monotonic() > warn_at_s:
                self._warned = True
                _log.warning(
                    "skipping the batches of other learners in this stream is slow (%d to go); shuffle its files "
                    "with the seed that its set_epoch(seed) method sets, or divide them with atoll.files",
                    count,
                )
