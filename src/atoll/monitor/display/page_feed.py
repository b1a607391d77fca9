"""Keeps the dashboard's data of one run, and its age.

A thread reads the run, and only while a browser asks. So a store that hangs or fails blocks no request: the browser
gets the last data, with its age and the error.
"""

import contextlib
import threading
import time
from typing import Any, NamedTuple

import msgspec

from atoll.common.files.bucket import Location
from atoll.errors import AtollError
from atoll.monitor.display.page_data import page_data, with_location
from atoll.monitor.view.reader import TapeFollower
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.wall_clock import WallClockReader
from atoll.storage.directory.run_directory import SETTINGS_FILE
from atoll.storage.tape.files import printable

REST_FACTOR = 20
"""Time between two reads, as a multiple of their duration, so that they use at most 5% of a core."""
REST_MAX_S = 10.0
"""Limit of that time, because a slow read may only have waited for the store."""


class Reading(NamedTuple):
    """The result of one successful read."""

    json: bytes
    unix_s: float
    """The time at which the read began. Unlike a monotonic clock, it includes a sleep of this machine."""
    has_begun: bool


class _RunReader:
    """Reads one run incrementally. Raises AtollError or OSError."""

    def __init__(self, run: Location) -> None:
        self._run = run
        self._view = RunView(live=True, all_sessions=True)
        self._follower = TapeFollower(run, self._view)
        self._clock_reader = WallClockReader(run)
        self.settings = _read_settings(run)

    def read(self) -> Reading:
        unix_s = time.time()
        self._follower.follow_into(self._view.feed, self._view)
        clock = self._clock_reader.read(self._view, self._follower.position.file_index)
        data = page_data(self._view, str(self._run), clock)
        return Reading(msgspec.json.encode(printable(data)), unix_s, has_begun=self._view.run is not None)


class RunFeed:
    """The newest data of one run. The constructor reads it once, and raises AtollError or OSError if that fails."""

    def __init__(self, name: str, run: Location) -> None:
        self.run = run
        self._name = name
        reader = _RunReader(run)
        self.reading = reader.read()
        self._reader: _RunReader | None = reader
        self._error: str | None = None
        self._thread: threading.Thread | None = None
        self._next_read_s = 0.0
        self._lock = threading.Lock()

    def start_read(self) -> None:
        """Read the run in the background, unless a read is under way or has just ended."""
        with self._lock:
            is_reading = self._thread is not None and self._thread.is_alive()
            if is_reading or time.monotonic() < self._next_read_s:
                return
            self._thread = threading.Thread(target=self._read, name="dashboard-reader", daemon=True)
            self._thread.start()

    def wait_for_read(self, deadline_s: float) -> None:
        with self._lock:
            thread = self._thread
        if thread is not None:
            thread.join(max(0.0, deadline_s - time.monotonic()))

    def report(self) -> dict[str, Any]:
        """Return the data for the page. It has an age instead of a time, because the browser's clock may differ."""
        reading = self.reading
        return {
            "name": printable(self._name),
            "age_s": max(0.0, time.time() - reading.unix_s),
            "error": printable(self._error),
            "data": msgspec.Raw(reading.json),
        }

    def _read(self) -> None:
        started_s = time.monotonic()
        reader = self._reader
        self._reader = None  # After any failure, the next read begins anew: the files may have been restored.
        try:
            if reader is None or reader.settings != _read_settings(self.run):
                reader = _RunReader(self.run)
            self.reading = reader.read()
        except (AtollError, OSError) as error:
            self._error = with_location(str(error), str(self.run))
        else:
            self._reader = reader
            self._error = None
        finally:
            now_s = time.monotonic()
            self._next_read_s = now_s + min(REST_MAX_S, REST_FACTOR * (now_s - started_s))


def _read_settings(run: Location) -> bytes:
    """Return the file with the run's id, which shows whether another run has taken this location."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        return (run / SETTINGS_FILE).read_bytes()
    return b""
