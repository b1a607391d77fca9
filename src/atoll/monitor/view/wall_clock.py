"""The time of day at which a line of the tape was written.

The run's clock stands still during a pause, so its distance from the time of day changes from term to term. The first
line of the tape has the time of day. For a later term, the modification time of its last file is that of its last line.
"""

import math
import time
from datetime import datetime
from itertools import pairwise
from typing import NamedTuple

from atoll.common.files.bucket import Location
from atoll.monitor.view.run_view import RunView
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.tape.files import read_lines, tape_files
from atoll.storage.tape.records import HeadLine

TERMS_MAX = 32
"""Number of recent terms whose times are read. Each costs a few requests to a bucket."""
COPY_TOLERANCE_S = 60.0
CLOCK_DRIFT = 0.001


class TermTimes(NamedTuple):
    """The lines of one term lie between two times of the run's clock."""

    start_ns: float
    stop_ns: float
    offset_s: float
    """Unix time minus the run's clock."""


class WallClock(NamedTuple):
    """Converts the run's clock to Unix time, for the terms whose times are known."""

    terms: tuple[TermTimes, ...] = ()

    def unix_s(self, now_ns: int, *, is_command: bool = False) -> float | None:
        """Return the time of a line, or None. A command's lines have the same `now_ns` as the last one before it."""
        matching = [term for term in self.terms if term.start_ns <= now_ns <= term.stop_ns]
        if is_command:
            matching = [term for term in matching if term.start_ns == now_ns]
        return now_ns / 1e9 + matching[0].offset_s if matching else None

    def between_s(self, start_ns: int, stop_ns: int) -> float:
        """Return the time between two lines, with any pause if their times are known."""
        start_s = self.unix_s(start_ns)
        stop_s = self.unix_s(stop_ns)
        clock_s = (stop_ns - start_ns) / 1e9
        if start_s is None or stop_s is None:
            return clock_s
        return max(clock_s, stop_s - start_s)


NO_CLOCK = WallClock()


class WallClockReader:
    """Reads the times of a run's terms. Those of a term that has ended are read only once."""

    def __init__(self, run: Location) -> None:
        self._folder = run / TAPE_FOLDER
        self._file_index = -1
        self._ends: dict[str, tuple[int, float]] = {}
        """The run's clock and the Unix time at the end of a term, by the name of its last file."""
        self._last_files: list[str] = []
        """The last file of each term that has ended, oldest first."""

    def read(self, view: RunView, file_index: int) -> WallClock:
        """Return the clock of a view that has just read the tape up to this file. Raises OSError or RunError."""
        first_offset_s = _first_offset_s(view)
        if first_offset_s is None or view.last_ns is None:
            return NO_CLOCK
        if file_index != self._file_index:
            self._read_ends(file_index)
            self._file_index = file_index
        if not self._last_files:
            return WallClock((TermTimes(-math.inf, math.inf, first_offset_s),))

        first_stop_ns, first_changed_s = self._ends[self._last_files[0]]
        first = TermTimes(-math.inf, first_stop_ns, first_offset_s)
        error_s = abs(first_changed_s - first_stop_ns / 1e9 - first_offset_s)
        if error_s > COPY_TOLERANCE_S + CLOCK_DRIFT * (first_stop_ns - (view.first_ns or 0)) / 1e9:
            return WallClock((first,))  # The run was copied, so its files have the time of that copy.

        terms = [first]
        ends = [self._ends[name] for name in self._last_files[-TERMS_MAX:]]
        for (start_ns, _), (stop_ns, changed_s) in pairwise(ends):
            terms.append(TermTimes(start_ns, stop_ns, changed_s - stop_ns / 1e9))
        newest_start_ns, _ = ends[-1]
        newest_changed_s = time.time() - view.silent_s
        terms.append(TermTimes(newest_start_ns, math.inf, newest_changed_s - view.last_ns / 1e9))
        return WallClock(tuple(terms))

    def _read_ends(self, file_index: int) -> None:
        names = [file.name for file in tape_files(self._folder)[: file_index + 1]]
        borders = [(name, following) for name, following in pairwise(names) if _term_of(name) != _term_of(following)]
        for name, following in borders[:1] + borders[-TERMS_MAX:]:
            if name not in self._ends:
                self._ends[name] = (self._start_ns(following), (self._folder / name).stat().st_mtime)
        self._last_files = [name for name, _ in borders]

    def _start_ns(self, name: str) -> int:
        """Return the time of the last line before this file, which its head repeats."""
        for entry in read_lines(self._folder / name):
            if isinstance(entry.record, HeadLine):
                return entry.record.now_ns
        raise OSError(f"{self._folder / name} has lost its first line")


def _term_of(file_name: str) -> str:
    term, _, _ = file_name.partition("-")
    return term


def _first_offset_s(view: RunView) -> float | None:
    if view.run is None:
        return None
    try:
        began = datetime.fromisoformat(view.run.wall_time)
    except ValueError:
        return None
    return began.timestamp() - view.run.now_ns / 1e9
