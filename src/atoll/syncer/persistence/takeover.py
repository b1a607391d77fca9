"""Watches a run's store, to find out whether its syncer is gone."""

import socket
import time
from collections.abc import Callable

from atoll.common.files.atomic_files import QUIET_S, is_locked
from atoll.common.files.bucket import Location, local_folder, poll_s
from atoll.common.wait_notice import logging_wait
from atoll.errors import FencedError, RunError
from atoll.protocol.ticket import is_over as is_ticket_over
from atoll.storage.checkpoints.tape_length import check_tape_length
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.directory.terms import (
    Term,
    has_waiting_syncer,
    newest_term,
    take_term,
)
from atoll.storage.tape.files import is_written, load_past, lock_of
from atoll.storage.tape.states import Phase
from atoll.syncer.machine.signs import Sign, SignWatch

POLL_S = 0.1
LAST_SYNCER_S = 20.0
"""Seconds for which a new syncer waits for the previous one to end."""


def read_sign(run: Location, known: int) -> Sign:
    """Return the sign of life of a run's newest term. `known` is a term that exists, or 0. Raises OSError."""
    newest = newest_term(run, known)
    if newest is None:
        return Sign()
    term, heartbeat_s = newest
    return Sign(term.number, term.released, heartbeat_s, term.host, term.is_command, _has_exited_here(run, term))


def _has_exited_here(run: Location, term: Term) -> bool:
    if term.host != socket.gethostname():
        return False
    lock = lock_of(local_folder(run) / TAPE_FOLDER)
    return lock is not None and lock.name.startswith(f"{term.number:010d}") and not is_locked(lock)


class TermWatch(SignWatch):
    """Polls the newest term of a run, for a command."""

    def __init__(self, run: Location) -> None:
        super().__init__(QUIET_S)
        self._run = run

    def poll(self) -> bool:
        """Read the newest term, and return whether its holder is gone. Raises OSError."""
        asked_s = time.monotonic()
        sign = read_sign(self._run, self.sign.term)
        self.record_sign(sign, asked_s, time.monotonic())
        return self.is_gone

    def sleep(self) -> None:
        """Wait until the next poll is due."""
        time.sleep(poll_s(self._run, POLL_S))


def ended_term(run: Location) -> int | None:
    """Watch the run's syncer for up to QUIET_S. Return its term if it is gone, or None if it is alive."""
    watch = TermWatch(run)
    with logging_wait(f"the syncer of {run} is silent; after {QUIET_S:.0f} s it counts as gone"):
        while not watch.poll():
            if watch.has_seen_heartbeat:
                return None
            watch.sleep()
    return watch.sign.term


def is_run_over(run: Location) -> bool:
    """Return whether the run has ended, so that only a greater length or a rollback can continue it.

    Raises RunError if its tape cannot tell, because that is damaged.
    """
    check_tape_length(run)
    past = load_past(run / TAPE_FOLDER)
    if not past.lines:  # `atoll stop` may have come before the first learner.
        return is_ticket_over(run)
    return past.snapshot.run_state().phase == Phase.OVER


def is_running(run: Location) -> bool:
    """Return whether a syncer serves the run, or is about to."""
    return is_written(run / TAPE_FOLDER) or ended_term(run) is None


def has_any_syncer(run: Location) -> bool:
    """Return whether a syncer leads the run, or waits to. A command that holds the term does not count."""
    newest = newest_term(run)
    is_held_by_command = newest is not None and newest[0].is_command
    return has_waiting_syncer(run) or (is_running(run) and not is_held_by_command)


def fence_last_syncer(run: Location) -> bool:
    """Fence a syncer that is frozen or about to start. Return False, and do nothing, if the run's syncer is alive."""
    term = ended_term(run)
    if term is not None:
        try:
            take_term(run, term + 1, released=True)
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
                f"the run in {run} is alive: its syncer is on {watch.sign.host}; stop that syncer first, or join it "
                "with ATOLL_JOIN"
            )
        if not warned:
            warn(f"the last syncer of {run} may still be running; waiting up to {LAST_SYNCER_S:.0f} s until it ends")
        warned = True
        watch.sleep()
    return watch.sign.term
