"""Decides when the launcher reads the new lines of the tape for its console."""

import contextlib
import math
import time
from collections.abc import Callable
from concurrent.futures import Future, wait

from atoll.common.thread_pool import in_background

READ_WAIT_S = 0.1
LAST_READ_WAIT_S = 10.0
SLOWDOWN_EVERY_S = 30.0
SLOWDOWN_MAX = 12
"""Each read of a bucket costs money, so the interval grows with the age of the run, up to this factor."""


class TapePoller:
    """Reads a directory at every poll. Reads a bucket in a thread, so that a stall delays neither restarts nor Ctrl-C.

    Args:
        read: Reads and shows the new lines.
        bucket_interval_s: Initial time between two reads of a bucket. None for a directory.
    """

    def __init__(self, read: Callable[[], object] = lambda: None, bucket_interval_s: float | None = None) -> None:
        self._read = read
        self._bucket_interval_s = bucket_interval_s
        self._created_s = time.monotonic()
        self._last_read_s = -math.inf
        self._pending_read: Future[None] | None = None

    @property
    def is_bucket(self) -> bool:
        return self._bucket_interval_s is not None

    def poll(self) -> None:
        """Read the tape if that is due."""
        if self._bucket_interval_s is None:
            self._try_to_read()
            return
        slowdown = min(SLOWDOWN_MAX, 1 + (time.monotonic() - self._created_s) / SLOWDOWN_EVERY_S)
        if time.monotonic() >= self._last_read_s + self._bucket_interval_s * slowdown:
            self._read_in_thread(READ_WAIT_S)

    def read_last_lines(self) -> None:
        """Read the tape to its end now."""
        if not self.is_bucket:
            self._try_to_read()
            return
        if self._pending_read is not None:  # It may have begun too early to see the last lines.
            self._read_in_thread(LAST_READ_WAIT_S)
        self._read_in_thread(LAST_READ_WAIT_S)

    def _read_in_thread(self, wait_s: float) -> None:
        """Start a read unless one is in progress, and wait for it for a limited time."""
        if self._pending_read is None:
            self._pending_read = in_background(self._try_to_read)
        read = self._pending_read
        wait([read], wait_s)
        if not read.done():
            return
        self._pending_read = None
        self._last_read_s = time.monotonic()
        read.result()

    def _try_to_read(self) -> None:
        with contextlib.suppress(OSError):  # The syncer reports what is wrong with the store.
            self._read()
