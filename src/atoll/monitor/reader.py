"""Reads a run's directory into a read model, once or continuously."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator

from atoll.common.bucket import Location
from atoll.errors import RunError
from atoll.monitor.overview import load_overview
from atoll.monitor.run_view import RunView
from atoll.storage.directory.run_directory import TAPE_FOLDER, check_version, read_settings
from atoll.storage.directory.terms import has_standby
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.tape.files import TapeReader, is_closed, is_written, newest_file
from atoll.storage.tape.records import Record

CHECKED_EVERY = 256
"""Records between two looks at the clock."""


class Follower:
    """Reads the tape of a run incrementally. view: a new view, which starts from the saved overview."""

    def __init__(self, run_dir: Location, view: RunView | None = None) -> None:
        self._path = run_dir / TAPE_FOLDER
        if not run_dir.is_dir():
            problem = "is a file" if run_dir.exists() else "does not exist"
            raise RunError(f"directory {str(run_dir)!r} {problem}; give the directory of a run")
        check_version(run_dir)
        if not self._path.is_dir():
            if self._path.exists():
                raise RunError(f"{self._path} is not a directory; give the directory of a run")
            read_settings(run_dir)
            raise RunError(f"run {run_dir} {not_begun(self._path)}")
        self._tape = TapeReader(self._path, first=0 if view is None else load_overview(run_dir, view))
        self.evals = EvalLog(run_dir)
        self._unread: Iterator[Record] | None = None

    def records(self) -> Iterator[Record]:
        """Yield the records since the last call. Raises RunError if the tape is damaged."""
        try:
            for entry in self._tape.entries():
                if entry.record is not None:
                    yield entry.record
        except OSError as error:
            raise RunError(f"{self._path} cannot be read: {error}") from error

    def follow_into(self, feed: Callable[[Record], object], view: RunView, limit_s: float = math.inf) -> bool:
        """Pass new records to `feed`, then update `view` if the syncer has stopped writing.

        Returns False if there is more to read after `limit_s` seconds; the next call continues there.
        """
        written = is_written(self._path)  # this check comes before the read, so that no final line is missed
        if written:
            view.carry_on()
        stop_s = time.monotonic() + limit_s
        unread = self._unread or self.records()
        self._unread = None
        for count, record in enumerate(unread):
            feed(record)
            if count % CHECKED_EVERY == 0 and time.monotonic() > stop_s:
                self._unread = unread
                return False
        view.read_evals(self.evals)
        view.has_standby = has_standby(self._path.parent)
        if not written:
            view.break_off(paused=is_closed(self._path))
        with contextlib.suppress(OSError):
            view.silent_s = max(0.0, time.time() - (newest_file(self._path) or self._path).stat().st_mtime)
        return True


def fold_run(run_dir: Location) -> RunView:
    """Return the read model of a run up to the end of its tape."""
    view = RunView()
    Follower(run_dir, view).follow_into(view.feed, view)
    if view.run is None:
        raise RunError(f"run {run_dir} {not_begun(run_dir / TAPE_FOLDER)}")
    return view


def not_begun(tape: Location) -> str:
    """Describe a run whose tape has no lines."""
    if is_written(tape):
        return "has not begun, because no learner has joined yet; start one with its ticket"
    return "never began: its syncer ended before a learner joined; repeat the command that started it"
