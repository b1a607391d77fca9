"""Divides any stream by its batches: each site reads all of them, and trains on those whose numbers it has leased.

Numbers count through all passes. The stream is read once, forward, so it may filter, hold out rows and keep any state.
That divides it only if batch N is the same everywhere. So the syncer compares *windows* of batches across the sites:
the first before any training, and later ones ever more rarely.
"""

import itertools
import logging
import math
import time
import zlib
from collections.abc import Iterator
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils._pytree import tree_map_only

from atoll.common.script_events import ActivityReporter
from atoll.common.units import duration
from atoll.errors import ConfigError, NewPlanError
from atoll.learner.data.leases import Leases
from atoll.learner.data.row_feed import RowFeed
from atoll.learner.data.streams import END, RepeatedStream, batch_count, no_batches
from atoll.learner.pytorch.data.fingerprint import Field, fields_of, varying_columns, window_fingerprint
from atoll.learner.pytorch.data.stream_files import chain_of
from atoll.protocol.data_messages import BY_ROWS, BY_SEED, ROWS_MAX, DataSet, StreamLayout

_log = logging.getLogger("atoll")
WINDOW_BATCHES = 16
SKIP_MEASURED_S = 2.0
"""Time for which a skip is measured before its rest is estimated."""
SKIP_LONG_S = 30.0
SKIP_TOGETHER_BATCHES = 100
"""Ranks wait for each other after skipping this many. Shorter skips are frequent, and far from any timeout."""
Window = list[dict[str, Field]]
"""The checksums of some consecutive batches."""


def peek(stream: RepeatedStream, count: int) -> list[Any]:
    """Return a stream's next batches, which it still yields afterward."""
    # A loader may write each batch into the same buffer.
    batches = [tree_map_only((Tensor, np.ndarray), _copy, batch) for batch in itertools.islice(stream.batches, count)]
    stream.batches = itertools.chain(iter(batches), stream.batches)
    return batches


def _copy(array: Any) -> Any:
    return array.clone() if isinstance(array, Tensor) else array.copy()


def first_window(stream: RepeatedStream) -> Window:
    return [fields_of(batch) for batch in peek(stream, WINDOW_BATCHES)]


def check_ranks_differ(window: Window, leases: Leases) -> None:
    """Raise ConfigError if a stream or a list does not divide itself among the ranks."""
    columns = varying_columns(window)
    checksum = zlib.crc32(repr(columns).encode())
    is_like_first_rank = leases.agree(checksum) == checksum
    if leases.setup.rank > 0 and columns and is_like_first_rank:
        raise ConfigError(
            f"rank {leases.setup.rank} gets the same batches from its loader as rank 0; let the loader yield "
            f"islice(samples, rank, None, ranks); {BY_ROWS}; if the loop divides each batch, pass verify=False"
        )


def begins_window(batch_number: int, pass_length: int) -> bool:
    """Return whether a batch begins one of the windows 1, 2, 3, 4, 6, 8, 12, 16, 24, ..., or one of the second pass.

    Streams often begin to differ there. Its first batch shows that soonest, but only to sites with the same length. So
    the next regular window is compared too.
    """
    window_number, offset = divmod(batch_number, WINDOW_BATCHES)
    lowest_bit = window_number & -window_number
    if batch_number == 0 or offset:
        return 0 < batch_number == pass_length
    return window_number // lowest_bit in (1, 3) or window_number == math.ceil(pass_length / WINDOW_BATCHES)


class NumberedStream:
    """An endless iterator over the leased batches of a stream. To the syncer, they are the rows of an endless data set.

    Args:
        stream: All batches, from the first one on.
        window: The checksums of the first ones.
        leases: The learner's leases.
        verify: Whether the stream must be the run's.
    """

    draw = None

    def __init__(self, stream: RepeatedStream, window: Window, leases: Leases, *, verify: bool) -> None:
        self.loader = stream.loader
        self._stream = stream
        self._leases = leases
        layout = _layout_of(stream.loader, leases.setup.ranks)
        self._dataset = DataSet(ROWS_MAX, window_fingerprint(window), is_strict=verify, layout=layout)
        self._next_number = 0
        self._windows: dict[int, Window] = {}
        """The unfinished windows, by the number of their first batch."""
        self._has_warned = False
        self._rollbacks = leases.setup.rollbacks()
        self.batches = self._leased_batches()

    @property
    def length(self) -> int:
        """Batches in a pass; 0 while that is unknown."""
        return self._stream.length

    def _leased_batches(self) -> Iterator[Any]:
        while True:
            feed = self._leases.open_rows(self._dataset, is_uneven=True, first_row=self._next_number)
            for position in feed.positions():
                feed.report_drawn()
                number = position if feed.is_leased else self._next_number
                if number < self._next_number:
                    continue  # The learner has read this batch in an outage.
                self._skip_to(number, feed)
                yield self._read(feed)
                if self._leases.setup.rollbacks() != self._rollbacks:
                    raise NewPlanError("the run was rolled back, and a stream cannot go back; start this script again")
                if not feed.is_open:  # The script has read other data, and returns to this stream.
                    break

    def _read(self, feed: RowFeed) -> Any:
        batch = next(self._stream.batches, END)
        if batch is END:
            raise no_batches(self.loader)
        number = self._next_number
        self._next_number += 1
        if self._dataset.is_strict and self._leases.setup.rank == 0:
            self._add_to_windows(number, batch, feed)
        return batch

    def _add_to_windows(self, number: int, batch: Any, feed: RowFeed) -> None:
        if begins_window(number, self.length):
            self._windows[number] = []
        for first_number, window in list(self._windows.items()):
            window.append(fields_of(batch))
            if len(window) == WINDOW_BATCHES:
                feed.report_window(first_number, window_fingerprint(window))
                del self._windows[first_number]

    def _skip_to(self, number: int, feed: RowFeed) -> None:
        """Discard the batches of other learners. After many, wait for the other ranks, which may be slower."""
        if number - self._next_number < SKIP_TOGETHER_BATCHES:
            self._discard_until(number, feed)
            return
        with self._leases.skipping():
            self._discard_until(number, feed)

    def _discard_until(self, number: int, feed: RowFeed) -> None:
        """Read the batches before this number, and say how long that takes if it is long."""
        first_number = self._next_number
        began_s = time.monotonic()
        measure_at_s = began_s + SKIP_MEASURED_S
        while self._next_number < number:
            self._read(feed)
            now_s = time.monotonic()
            if now_s >= measure_at_s:
                measure_at_s = now_s + SKIP_MEASURED_S
                ActivityReporter().report(was_merged=False)  # Otherwise the launcher would take this for a hang.
                batch_s = (now_s - began_s) / (self._next_number - first_number)
                self._warn_if_long(number - first_number, batch_s)

    def _warn_if_long(self, batches: int, batch_s: float) -> None:
        if self._has_warned or self._leases.setup.rank > 0 or batches * batch_s < SKIP_LONG_S:
            return
        self._has_warned = True
        _log.warning(
            "%s",
            f"skipping {batches:,} batches that the run has read takes about {duration(batches * batch_s)}. A shortcut "
            f"skips nothing, but starts the data over: {BY_ROWS}; {BY_SEED}",
        )


def _layout_of(loader: Any, ranks: int) -> StreamLayout:
    workers = max(getattr(part, "num_workers", 0) for part in chain_of(loader))
    batch_size = getattr(loader, "batch_size", None)
    return StreamLayout(ranks, workers, batch_size if isinstance(batch_size, int) else 0, batches=batch_count(loader))
