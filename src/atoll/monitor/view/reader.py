"""Reads a run's directory into a read model, once or continuously."""

import contextlib
import time
from collections.abc import Callable, Iterator

from atoll.common.files.bucket import Location, has_folder, is_present
from atoll.errors import RunError
from atoll.monitor.view.overview import Overview, taking_turns
from atoll.monitor.view.run_view import RunView
from atoll.storage.checkpoints.tape_length import check_tape_length
from atoll.storage.directory.operator_requests import is_paused, pause_cause
from atoll.storage.directory.run_directory import TAPE_FOLDER, check_no_unfinished_fork, check_version, read_settings
from atoll.storage.directory.terms import read_standby
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.tape.files import TapePosition, TapeReader, is_closed, is_written, newest_file
from atoll.storage.tape.records import Record


class TapeFollower:
    """Reads the tape of a run incrementally.

    Args:
        run_dir: The run's directory or bucket. Raises RunError if it has no tape.
        view: A new view. If given, it is loaded from the saved overview, and reading starts after that.
    """

    def __init__(self, run_dir: Location, view: RunView | None = None) -> None:
        _check_has_tape(run_dir)
        self._path = run_dir / TAPE_FOLDER
        covered_files = 0 if view is None else Overview(run_dir).load_into(view)
        self._tape = TapeReader(self._path, first=covered_files)
        self.evals = EvalLog(run_dir)

    @property
    def position(self) -> TapePosition:
        return self._tape.position

    def seek(self, position: TapePosition) -> None:
        """Continue where an earlier follower of this run has stopped."""
        self._tape = TapeReader(self._path, first=position.file_index, skip=position.line)

    def records(self) -> Iterator[Record]:
        """Yield the records since the last call. Raises RunError if the tape is damaged."""
        try:
            for entry in taking_turns(self._tape.entries()):
                if entry.record is not None:
                    yield entry.record
        except OSError as error:
            raise RunError(f"{self._path} cannot be read: {error}") from error

    def follow_into(self, feed: Callable[[Record], object], view: RunView) -> None:
        """Pass new records to `feed`, then update `view` if the syncer has stopped writing."""
        has_writer = is_written(self._path)  # This check comes before the read, so that no final line is missed.
        if has_writer:
            view.lifecycle.resume()
        for record in self.records():
            feed(record)
        view.evaluations.read(self.evals)
        view.standby = read_standby(self._path.parent)
        if not has_writer:
            view.lifecycle.pause_cause = pause_cause(self._path.parent)
            view.lifecycle.suspend(is_tape_closed=is_closed(self._path))
        with contextlib.suppress(OSError):
            view.silent_s = self._age_s()

    def _age_s(self) -> float:
        """Return the time since the tape was last changed."""
        file = newest_file(self._path)
        changed_s = (self._path if file is None else file).stat().st_mtime
        return max(0.0, time.time() - changed_s)


def _check_has_tape(run_dir: Location) -> None:
    if not has_folder(run_dir):
        problem = "is a file" if is_present(run_dir) else "does not exist"
        raise RunError(f"directory {str(run_dir)!r} {problem}; give the directory of a run")
    check_version(run_dir)
    check_no_unfinished_fork(run_dir)
    check_tape_length(run_dir)
    tape = run_dir / TAPE_FOLDER
    if has_folder(tape):
        return
    if is_present(tape):
        raise RunError(f"{tape} is not a directory; give the directory of a run")
    read_settings(run_dir)  # This raises a more precise error if the directory holds no run.
    raise not_begun_error(run_dir)


def fold_run(run_dir: Location) -> RunView:
    """Return the read model of a run up to the end of its tape."""
    view = RunView()
    TapeFollower(run_dir, view).follow_into(view.feed, view)
    if view.run is None:
        raise not_begun_error(run_dir)
    return view


def not_begun_error(run_dir: Location) -> RunError:
    """Return the error for a run whose tape has no lines."""
    if is_paused(run_dir):
        return RunError(f"run {run_dir} was paused before a learner joined; to let it begin: atoll resume {run_dir}")
    if is_written(run_dir / TAPE_FOLDER):
        return RunError(f"run {run_dir} has not begun, because no learner has joined yet; start one with its ticket")
    return RunError(
        f"run {run_dir} never began: its syncer ended before a learner joined; repeat the command that started it"
    )
