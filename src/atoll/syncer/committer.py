"""Commits slots: writes the line of a slot to the tape and syncs it (R11)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from atoll.errors import FencedError
from atoll.storage.run_directory import RunDir, Term
from atoll.syncer.machine.events import Commit, CommitDone, DiskFailed
from atoll.syncer.open_files import reason_of
from atoll.syncer.shard.merge_thread import MergeThread
from atoll.syncer.tape_writer import TapeWriter


class Committer:
    """Belongs to one syncer. done: receives the result of each commit."""

    def __init__(
        self,
        tape: TapeWriter,
        worker: MergeThread,
        rundir: RunDir,
        term: Term,
        done: Callable[[CommitDone | DiskFailed], None],
    ) -> None:
        self._tape, self._worker, self._rundir, self._term, self._done = tape, worker, rundir, term, done
        self._written: set[int] = set()
        """Slots whose line is on the tape, but not synced."""

    def commit(self, action: Commit) -> None:
        """Commit a slot. A line that could not be synced is not written again."""

        def ended(error: OSError | None) -> None:
            if error is None:
                self._written.discard(action.slot)
            self._done(CommitDone(action.slot) if error is None else DiskFailed(action.slot, reason_of(error)))

        try:
            if action.slot not in self._written:
                self._tape.write_now(action.record)
                self._written.add(action.slot)
        except OSError as error:
            asyncio.get_running_loop().call_soon(ended, error)
        else:
            self._worker.write(self.flush_and_check_term, ended)

    def flush_and_check_term(self) -> None:
        """Sync the tape, and raise FencedError if another syncer has taken over the run (R13).

        Only after this check may learners receive the committed version.
        """
        self._tape.flush()
        newer = self._rundir.term_above(self._term.number)
        if newer is not None:
            current = f"{self._term.number}, held by {self._term.holder}"
            raise FencedError(
                f"another syncer has taken over this run: term {newer.number}, held by {newer.holder}; this one "
                f"({current}) exits, and its later merges do not count"
            )
