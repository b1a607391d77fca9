"""Terms, which ensure that only one syncer at a time can commit to a run (R13).

A syncer takes a term by creating the next numbered file in `terms/`, which only one process can do. The syncer with
the highest term holds the run. An older one finds the new file at its next commit or heartbeat, and ends: it is fenced.

The holder touches its file as a heartbeat, and marks it as released when it is done. Commands that change a run
without a syncer, such as a rollback, hold a term too.
"""

import contextlib
import os
import re
import secrets
import socket
import threading
import time
from collections.abc import Iterator
from enum import Enum
from pathlib import Path

import msgspec

from atoll.common.files.atomic_files import create_exclusively, write_atomic
from atoll.common.files.bucket import Location, has_file
from atoll.common.files.json_files import decode_json
from atoll.common.files.store_errors import naming
from atoll.errors import FencedError

TERMS_FOLDER = "terms"
TERM_NAME = re.compile(r"[0-9]{1,18}")
FILE_BYTES_MAX = 4096
BEAT_S = 2.5
"""Time between two heartbeats of a term's holder."""
STANDBY_FILE = "standby"
IDLE_FILE = "idle"
STANDBY_BEAT_S = 10.0
"""Time between two heartbeats of a standby. A standby counts as gone after three missed heartbeats."""


class Term(msgspec.Struct, frozen=True):
    """The period in which one syncer process holds the run."""

    number: int
    holder: str = "unknown"
    """A random name for that process."""
    host: str = ""
    released: bool = False
    """Whether the holder has given the run up in good order."""
    is_command: bool = False
    """Whether the holder is a command that changes the run, instead of a syncer."""


def _file(run: Location, number: int) -> Location:
    return run / TERMS_FOLDER / f"{number:010d}"


def newest_number(run: Location, known: int = 0) -> int:
    """Return the highest term; 0 without one. Raises OSError if the run's folder of terms is gone.

    `known` is a term that exists, or 0. Terms have no gaps, so it is the highest if its successor is missing. A bucket
    charges far less for that lookup than for a listing.
    """
    if known and not isinstance(run, Path) and not has_file(_file(run, known + 1)):
        return known
    names = [path.name for path in (run / TERMS_FOLDER).iterdir()]
    return max((int(name) for name in names if TERM_NAME.fullmatch(name)), default=0)


def newest_term(run: Location, known: int = 0) -> tuple[Term, float] | None:
    """Return the highest term and the Unix time of its last heartbeat, or None without one. Raises OSError."""
    try:
        number = newest_number(run, known)
        # Opening the file makes a network file system refresh its cached times.
        with naming(_file(run, number)), _file(run, number).open("rb") as file:
            data = file.read(FILE_BYTES_MAX)
            beat_s = _file(run, number).stat().st_mtime
    except FileNotFoundError, NotADirectoryError:
        return None
    try:
        term = decode_json(data, Term)
    except msgspec.DecodeError:
        return Term(number), beat_s
    return msgspec.structs.replace(term, number=number), beat_s


def take_term(run: Location, number: int, *, released: bool = False, is_command: bool = False) -> Term:
    """Take this term. A `released` one only fences the last holder. Raises FencedError if another was faster."""
    term = Term(number, secrets.token_hex(8), socket.gethostname(), released, is_command)
    if not create_exclusively(_file(run, number), msgspec.json.encode(term)):
        if is_command:
            raise FencedError(f"another command or a syncer has just taken the run in {run}; repeat this command")
        raise FencedError(f"another syncer has just taken over the run in {run}")
    return term


def check_term(run: Location, term: Term) -> None:
    """Raise FencedError if another syncer has taken over the run, or OSError if that cannot be known."""
    if newest_number(run, term.number) <= term.number:
        return
    newest = newest_term(run)
    if newest is None:
        return
    successor, _ = newest
    raise FencedError(
        f"another syncer has taken over this run: term {successor.number}, held by {successor.holder} on "
        f"{successor.host}; this one ({term.number}, held by {term.holder}) ends, and its later merges do not count"
    )


def heartbeat(run: Location, term: Term) -> None:
    """Show that the holder of a term is alive. Raises FencedError if it has been replaced, or OSError."""
    check_term(run, term)
    path = _file(run, term.number)
    if isinstance(path, Path):
        os.utime(path)  # Unlike a write, this works on a full disk.
    else:
        path.put(msgspec.json.encode(term))


@contextlib.contextmanager
def beating(run: Location, term: Term) -> Iterator[None]:
    """Write heartbeats during slow work, or a standby would take the run over."""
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


def release(run: Location, term: Term) -> None:
    """Record that the holder is done, so that the next one need not wait. Raises OSError."""
    released_term = msgspec.structs.replace(term, released=True)
    write_atomic(_file(run, term.number), msgspec.json.encode(released_term))


def announce_waiting(run: Location, name: str, *, is_waiting: bool) -> None:
    """Write or remove a heartbeat file, which all syncers that wait in the same way share. Raises OSError.

    STANDBY_FILE shows a standby in the run's status, and IDLE_FILE the syncers that wait in a paused or finished run.
    """
    if is_waiting:
        write_atomic(run / TERMS_FOLDER / name, b"waiting\n")
    else:
        (run / TERMS_FOLDER / name).unlink(missing_ok=True)


def announce_takeover(run: Location) -> None:
    """Empty the heartbeat file, so that the status misses the standby until another one waits. Raises OSError."""
    write_atomic(run / TERMS_FOLDER / STANDBY_FILE, b"")


class StandbyState(Enum):
    """The state of a run's standby."""

    NONE = "none"
    WAITING = "waiting"
    LOST = "lost"
    """The last standby has died or taken over, so its heartbeat has stopped."""


def read_standby(run: Location) -> StandbyState:
    """Return the state of the run's standby. Raises OSError."""
    try:
        stat = (run / TERMS_FOLDER / STANDBY_FILE).stat()
    except FileNotFoundError, NotADirectoryError:
        return StandbyState.NONE
    return StandbyState.WAITING if _is_recent(stat.st_mtime) and stat.st_size else StandbyState.LOST


def has_standby(run: Location) -> bool:
    """Return whether a standby is waiting. Raises OSError."""
    return read_standby(run) is StandbyState.WAITING


def has_waiting_syncer(run: Location) -> bool:
    """Return whether some syncer will lead the run as soon as it may. Raises OSError."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if _is_recent((run / TERMS_FOLDER / IDLE_FILE).stat().st_mtime):
            return True
    return has_standby(run)


def _is_recent(heartbeat_s: float) -> bool:
    return time.time() - heartbeat_s < 3 * STANDBY_BEAT_S
