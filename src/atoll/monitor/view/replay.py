"""Gives a console the history of a resumed run, without making the run wait for it."""

import threading
import time
from collections import deque
from contextlib import suppress

from atoll.common.files.bucket import Location
from atoll.errors import RunError
from atoll.monitor.view.overview import POLL_S, Overview, feed_files
from atoll.monitor.view.run_view import RunView
from atoll.storage.tape.first_settings import read_run_line
from atoll.storage.tape.records import HeadLine, Record, TapeFile


class Replay:
    """Feeds a new view. If the overview is far behind, the view is partial until a thread has read the history."""

    def __init__(self, view: RunView) -> None:
        self._view = view
        self._backlog: deque[Record] = deque()
        """The records of the partial view, which the whole one will need too."""
        self._lock = threading.Lock()

    def start(self, run: Location) -> int:
        """Bring the view to the end of the tape, and return the number of its lines. Raises OSError or RunError."""
        overview = Overview(run)
        run_line = read_run_line(run) if overview.is_far_behind else None
        if run_line is None:
            return overview.read_into(self._view)
        self._view.feed(run_line)
        line_count = feed_files(run, self._feed_from_head, first=len(overview.closed_files))
        thread = threading.Thread(target=self._complete, args=(run, overview.closed_files), daemon=True)
        thread.start()
        return line_count

    def feed(self, record: Record) -> None:
        """Process the next line of the tape."""
        with self._lock:
            self._view.feed(record)
            if self._view.is_partial:
                self._backlog.append(record)

    def _feed_from_head(self, record: Record) -> None:
        if isinstance(record, HeadLine):
            self._view.skip_to(record)
        self.feed(record)

    def _complete(self, run: Location, closed_files: list[TapeFile]) -> None:
        whole = _read_closed_files(run, closed_files)
        self._drain_backlog(whole)  # This may take a second, for which `feed` must not wait.
        with self._lock:
            self._drain_backlog(whole)
            # These are not on the tape.
            whole.alerts.store_problem = self._view.alerts.store_problem
            whole.evaluations = self._view.evaluations
            self._view.adopt(whole)

    def _drain_backlog(self, view: RunView) -> None:
        while self._backlog:
            view.feed(self._backlog.popleft())


def _read_closed_files(run: Location, closed_files: list[TapeFile]) -> RunView:
    """Return the view of these files. Tries again for as long as the store fails, which the syncer reports."""
    while True:
        view = RunView(live=True)
        with suppress(OSError, RunError):
            Overview(run, closed_files).read_into(view, stop=len(closed_files))
            return view
        time.sleep(POLL_S)
