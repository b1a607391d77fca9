"""The term during which one syncer may write to a run's store."""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from atoll.protocol.messages import Advice
from atoll.storage.directory import terms
from atoll.storage.directory.run_directory import is_gone
from atoll.storage.tape.files import Tape
from atoll.syncer.persistence.bootstrap import Bootstrap
from atoll.syncer.persistence.tape_writer import BUCKET_INTERVAL_S, FLUSH_INTERVAL_S, TapeWriter
from atoll.syncer.shard.worker_thread import WorkerThread

SLOW_HEARTBEAT_S = 1.0
CUT_OFF_S = 20.0
"""Seconds without a stored heartbeat after which the syncer counts as cut off from its store."""


class HeldTerm:
    """Claims the next term of a run, and owns its tape and its heartbeat.

    Args:
        bootstrap: Opens the run's store.
        make_thread: Returns a new thread for writing to the store.
        warn: Receives the warnings about a failing store.

    Raises:
        RunError: The store cannot be used.
        FencedError: Another syncer has claimed the term first.
    """

    def __init__(
        self, bootstrap: Bootstrap, make_thread: Callable[[], WorkerThread], warn: Callable[[Advice], None]
    ) -> None:
        rundir, self.term = bootstrap.open_directory()
        self._path = rundir.path
        self._make_thread = make_thread
        self._inode = rundir.path.stat().st_ino if isinstance(rundir.path, Path) else None
        tape = Tape(rundir.tape, self.term.number, self.term.holder, bootstrap.past, fence=self.fence)
        interval_s = FLUSH_INTERVAL_S if isinstance(rundir.path, Path) else BUCKET_INTERVAL_S
        self.tape_writer = TapeWriter(tape, make_thread(), warn, interval_s)

    def fence(self) -> None:
        """Raise FencedError if another syncer has taken the run over."""
        terms.check_term(self._path, self.term)

    def is_directory_gone(self) -> bool:
        """Return whether the run's local directory was removed or replaced."""
        return isinstance(self._path, Path) and self._inode is not None and is_gone(self._path, self._inode)

    async def send_heartbeats(self, on_cut_off: Callable[[], None]) -> None:
        """Write heartbeats forever, and call `on_cut_off` after each CUT_OFF_S without one. Raises FencedError."""
        loop = asyncio.get_running_loop()
        heartbeat = partial(terms.heartbeat, self._path, self.term)
        written_s = time.monotonic()
        with closing(self._make_thread()) as thread:
            while True:
                await asyncio.sleep(terms.BEAT_S)
                # If a heartbeat fails or is slow, the tape tries the store at once, and reports what is wrong with it.
                probe = loop.call_later(SLOW_HEARTBEAT_S, self.tape_writer.store_soon)
                with suppress(OSError):
                    await asyncio.wait_for(thread.wait(heartbeat), CUT_OFF_S)
                    probe.cancel()
                    written_s = time.monotonic()
                if time.monotonic() > written_s + CUT_OFF_S:
                    written_s = time.monotonic()
                    on_cut_off()
