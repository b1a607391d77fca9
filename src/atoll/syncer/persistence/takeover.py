"""Waits until the syncer of a run is gone.

There is no election. Even a takeover from a live syncer is safe, because the new term makes its next commit fail.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from atoll.common.atomic_files import QUIET_S, is_locked
from atoll.common.bucket import BucketPath, Location, local_folder, poll_s
from atoll.common.limits import COUNT_MAX
from atoll.errors import FencedError, RunError
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.directory.terms import (
    STANDBY_BEAT_S,
    TERMS_FOLDER,
    Term,
    announce_standby,
    heartbeat,
    newest_term,
    take_term,
)
from atoll.storage.tape.files import is_written, load_past, lock_of
from atoll.syncer.machine.recovery.standby import Sign, Standby
from atoll.syncer.persistence.log_once import LogOnce

BEAT_S = 2.5
"""Time between two heartbeats of a syncer."""
POLL_S = 0.1
LAST_SYNCER_S = 20.0
"""Seconds for which a new syncer waits for the previous one to end."""
OFFERED = "if a standby is waiting, it takes the run over"
RACES = 3
RACERS = 4
"""A bucket is tested with RACES attempts, in each of which this many threads create the same object."""


class TermWatch:
    """Polls the newest term of a run."""

    def __init__(self, run: Location) -> None:
        self._run = run
        self.term = Term(0, released=True)
        self.standby = Standby(QUIET_S)

    def poll(self) -> bool:
        """Read the newest term, and return whether its syncer is gone. Raises OSError."""
        asked_s = time.monotonic()
        try:
            newest = newest_term(self._run, self.term.number)
        except OSError:
            self.standby.store_failed()
            raise
        self.term, beat_s = (Term(0, released=True), 0.0) if newest is None else newest
        sign = Sign(self.term.number, self.term.released, self.term.offered, beat_s)
        self.standby.record_sign(sign, asked_s, time.monotonic(), has_exited=self._has_ended_here())
        return self.standby.is_gone

    def _has_ended_here(self) -> bool:
        """Return whether the syncer ran on this machine, and no longer holds its lock."""
        if self.term.host != socket.gethostname():
            return False
        lock = lock_of(local_folder(self._run) / TAPE_FOLDER)
        return lock is not None and lock.name.startswith(f"{self.term.number:010d}") and not is_locked(lock)

    def sleep(self) -> None:
        """Wait until the next poll is due."""
        time.sleep(poll_s(self._run, POLL_S))


@contextlib.contextmanager
def beating(run: Location, term: Term) -> Iterator[None]:
    """Write heartbeats during a slow start. Otherwise two standbys could take over from each other in turn."""
    done = threading.Event()

    def follow() -> None:
        while not done.wait(BEAT_S):
            with contextlib.suppress(OSError, FencedError):  # The first commit will raise the same error.
                heartbeat(run, term)

    thread = threading.Thread(target=follow, name="atoll-heartbeat", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def ended_term(run: Location) -> Term | None:
    """Watch the run's syncer for up to QUIET_S. Return its term if it is gone, or None if it is alive."""
    watch = TermWatch(run)
    first = None
    while not watch.poll():
        if first is None:
            first = watch.standby.sign
        elif first != watch.standby.sign:
            return None
        watch.sleep()
    return watch.term


def is_running(run: Location) -> bool:
    """Return whether a syncer serves the run, or is about to."""
    return is_written(run / TAPE_FOLDER) or ended_term(run) is None


def keep_paused(run: Location) -> bool:
    """Keep standbys and frozen syncers from continuing a run. Return False, and do nothing, if its syncer is alive."""
    term = ended_term(run)
    if term is not None and (term.offered or not term.released):
        try:
            take_term(run, term.number + 1, released=True)
        except FencedError:
            return False
    return term is not None


def wait_for_last_syncer(run: Location, warn: Callable[[str], None]) -> int:
    """Wait until the run's last syncer is gone, and return its term. Raises RunError if it goes on."""
    watch = TermWatch(run)
    give_up_s = time.monotonic() + LAST_SYNCER_S
    warned = False
    while not watch.poll():
        if time.monotonic() >= give_up_s:
            raise RunError(
                f"the run in {run} is alive: its syncer is on {watch.term.host}; stop that syncer first, or use "
                "`atoll syncer --standby` to take over if it fails"
            )
        if not warned:
            warn(f"the last syncer of {run} may still be running; waiting up to {LAST_SYNCER_S:.0f} s until it ends")
        warned = True
        watch.sleep()
    return watch.term.number


def stand_by(
    run: Location, is_over: Callable[[], bool], show: Callable[[str], None], watch: TermWatch | None = None
) -> int | None:
    """Wait until the run's syncer has failed, and return its term; None once the run is over.

    A run that is paused or has no model yet is not taken over, because only its start command has its options.
    After a failed takeover, pass the earlier call's `watch`, which has already timed the silence.
    Raises RunError for a store on which two syncers could take the same term.
    """
    try:
        return _stand_by(run, is_over, show, watch or TermWatch(run))
    finally:
        with contextlib.suppress(OSError):
            announce_standby(run, is_waiting=False)


def _stand_by(run: Location, is_over: Callable[[], bool], show: Callable[[str], None], watch: TermWatch) -> int | None:
    """Poll the run's term for `stand_by`, show each change, and announce regularly that a standby is waiting."""
    log = LogOnce(show)
    shown_term: Term | None = None
    shown_failed = False
    next_announcement_s = 0.0
    while True:
        try:
            failed = watch.poll() and watch.standby.takes_over
            term = watch.term
            has_begun = term.number > 0
            was_begun = shown_term is not None and shown_term.number > 0
            if has_begun and not was_begun and isinstance(run, BucketPath):
                check_races(run)
            if failed and _has_model(run):
                has_recovered = not watch.poll() or watch.term != term  # Reading the tape may have taken long.
                if has_recovered:
                    continue
                show(f"syncer {term.number} on {term.host} is gone; this one takes over")
                return term.number
            if term != shown_term and has_begun and term.released and is_over():
                return None
            if term != shown_term or failed != shown_failed:
                show(f"standing by: {_state_of(term, failed=failed)}")
            shown_term = term
            shown_failed = failed
            if has_begun and time.monotonic() >= next_announcement_s:
                next_announcement_s = time.monotonic() + STANDBY_BEAT_S
                announce_standby(run, is_waiting=True)
            log.report("the run cannot be read", None)
        except OSError as error:
            log.report("the run cannot be read", error)
        watch.sleep()


def _has_model(run: Location) -> bool:
    past = load_past(run / TAPE_FOLDER, COUNT_MAX)
    return bool(past.snapshot.committed.model())


def _state_of(term: Term, *, failed: bool) -> str:
    if failed:
        return "the syncer failed before the run had a model; repeat the command that started it"
    if not term.number:
        return "the run has not begun"
    return "the run is paused" if term.released else f"syncer {term.number} on {term.host} holds the run"


def check_races(run: BucketPath) -> None:
    """Raise RunError if several create-only writes of one object succeed, as on some S3 servers."""
    with ThreadPoolExecutor(RACERS) as pool:
        for _ in range(RACES):
            probe = run / TERMS_FOLDER / f"race-{secrets.token_hex(4)}"
            winners = sum(pool.map(probe.create, (bytes([racer]) for racer in range(RACERS))))
            probe.unlink()
            if winners > 1:
                raise RunError(
                    f"the store of {run} let {winners} writers create the same object, so a standby could damage the "
                    "run; use a store with conditional writes, or omit --standby"
                )
