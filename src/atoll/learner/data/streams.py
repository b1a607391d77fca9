"""Reads a stream whose files Atoll cannot lease, so that no two learners or sessions see the same batches in order.

A stream whose `set_epoch` has proven to shuffle it gets a seed of this learner's own. Any other is *numbered*: the
syncer leases ranges of its batch numbers like rows, and the learner skips the rest.
"""

from __future__ import annotations

import itertools
import logging
import time
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, NamedTuple

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases
from atoll.learner.data.sampler import leased_positions
from atoll.protocol.data_messages import ROWS_MAX, Fingerprint, StreamLayout
from atoll.protocol.messages import Draw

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


def stream_draw(loader: Any, order: int, ranks: int) -> Draw:
    """Return an independent order of a stream. The syncer distinguishes streams by the length of their data sets."""
    return Draw(batch_count(getattr(loader, "dataset", loader)), order, stream_ranks=ranks)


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
        by_epoch: Read one batch ahead while the length is unknown, so that the first epoch ends on time.
        first_pass: The batches of the first pass, if it has already begun.
    """

    def __init__(
        self, loader: Iterable[Any], seed: int, *, by_epoch: bool, first_pass: Iterator[Any] | None = None
    ) -> None:
        self.loader = loader
        self.length = batch_count(loader)
        self.draw: Draw | None = None
        """Set if other learners read the same data independently."""
        self._by_epoch = by_epoch
        self.batches = self._repeat_passes(seed % SEEDS, first_pass)

    def _repeat_passes(self, seed: int, first_pass: Iterator[Any] | None) -> Generator[Any, None, None]:
        """Yield the loader's batches pass after pass, with a new seed for each pass."""
        if first_pass is not None:
            yield from self._one_pass(first_pass)
        for pass_number in itertools.count():
            set_epoch(self.loader, pass_number + seed)
            yield from self._one_pass(iter(self.loader))
            if self._by_epoch and isinstance(self.loader, Iterator):
                return

    def _one_pass(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches of one pass, and measure `length`."""
        count = 0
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


class NumberedBatches:
    """Finds a stream's batch by its number, which counts over all passes.

    Each pass has as many numbers as the first, so that a learner can skip whole passes without reading them. A longer
    pass loses its last batches, and a shorter one repeats its first.
    """

    def __init__(self, open_pass: Callable[[int], Iterator[Any]]) -> None:
        self.pass_length = 0
        """Batches in the first pass; 0 until it has ended."""
        self._open_pass = open_pass
        self._pass_number = -1
        self._batches: Iterator[Any] = iter(())
        self._next_batch: Any = END
        """It is read ahead, so that the end of the first epoch is known on time."""
        self._next_index = 0
        self._has_warned = False

    def batch_at(self, number: int) -> Any:
        """Return a batch. If the current pass is already beyond it, the pass is read again."""
        pass_number, index = divmod(number, self.pass_length or ROWS_MAX)
        if pass_number != self._pass_number or index < self._next_index:
            self._begin_pass(pass_number)
        self._skip_to(index)
        if self._next_batch is not END:
            return self._take()
        if index >= self.pass_length:  # The first pass has just ended, so the number is in a later one.
            return self.batch_at(number)
        first_number = number - index
        return self.batch_at(first_number + index % self._next_index)

    def _begin_pass(self, number: int) -> None:
        self._pass_number = number
        self._batches = self._open_pass(number)
        self._next_batch = next(self._batches, END)
        self._next_index = 0
        if self._next_batch is END:
            raise no_batches(None)

    def _take(self) -> Any:
        batch = self._next_batch
        self._next_batch = next(self._batches, END)
        self._next_index += 1
        if self._next_batch is END and not self.pass_length:
            self.pass_length = self._next_index
        return batch

    def _skip_to(self, index: int) -> None:
        """Discard batches up to this index or the end of the pass, and warn once if that is slow."""
        warn_at_s = time.monotonic() + SKIP_SLOW_S
        while self._next_index < index and self._next_batch is not END:
            self._take()
            if not self._has_warned and time.monotonic() > warn_at_s:
                self._has_warned = True
                _log.warning(
                    "skipping the batches of other learners in this stream is slow (%d to go); shuffle its files "
                    "with the seed that its set_epoch(seed) method sets, or divide them with atoll.files",
                    index - self._next_index,
                )


class Numbering(NamedTuple):
    """The passes of a stream, and the properties by which the syncer compares them with those of other sites."""

    open_pass: Callable[[int], Iterator[Any]]
    fingerprint: Fingerprint
    layout: StreamLayout


class NumberedStream:
    """An endless iterator over the leased batches of a stream. To the syncer, they are the rows of an endless data set.

    Args:
        loader: The script's loader.
        numbering: Its passes.
        leases: The learner's leases.
        seed: This learner's seed.
        may_be_new: Whether the script may bring other batches than the run has read so far.
    """

    def __init__(
        self, loader: Iterable[Any], numbering: Numbering, leases: Leases, seed: int, *, may_be_new: bool
    ) -> None:
        self.loader = loader
        order = zlib.crc32(repr(numbering.fingerprint).encode())
        self.draw = stream_draw(loader, order, leases.ranks) if numbering.layout.is_one_way else None
        self._given_length = batch_count(loader)
        self._numbering = numbering
        self._numbered = NumberedBatches(numbering.open_pass)
        self._leases = leases
        self._seed = seed
        self._may_be_new = may_be_new
        self._next_number = 0
        self._last_leased = 0
        self.batches = self._leased_batches()

    @property
    def length(self) -> int:
        """Batches in a pass; 0 while that is unknown."""
        return self._numbered.pass_length or self._given_length

    def _leased_batches(self) -> Generator[Any, None, None]:
        leases = self._leases
        while True:
            self._describe_to_syncer()
            switches = leases.rows.loader
            for index, position in leased_positions(leases, ROWS_MAX, FIRST_BATCHES, prefetched=0):
                leases.drawn = index + 1
                number = self._advance(position, is_leased=leases.rows.is_leased(index))
                if number is None:
                    continue
                yield self._numbered.batch_at(number)
                if leases.rows.loader != switches:  # The script has read other data, and returns to this stream.
                    break

    def _describe_to_syncer(self) -> None:
        """Make this stream the learner's data set, in place of any other."""
        rows = self._leases.rows
        numbering = self._numbering
        is_same = rows.fingerprint == numbering.fingerprint and rows.layout == numbering.layout
        if rows.dataset_rows and not is_same:
            rows.switch()
        rows.fingerprint = numbering.fingerprint
        rows.layout = numbering.layout
        rows.strict = not self._may_be_new

    def _advance(self, position: int, *, is_leased: bool) -> int | None:
        """Return the number of the batch for a position; None if the learner has already read it without a lease.

        Without a lease, the learner takes the next batch.
        """
        if not is_leased:
            self._next_number += 1
            return self._next_number - 1
        is_step_back = position < self._last_leased  # Another learner has left this lease unread.
        self._last_leased = position
        if is_step_back:
            self._note_step_back()
        elif position < self._next_number:
            return None
        self._next_number = position + 1
        return position

    def _note_step_back(self) -> None:
        """A one-way stream goes back only in a new session. It then has another order than at the other sites."""
        if self.draw is not None:
            self._seed += 1
            self.draw = self.draw._replace(order=self._seed)
