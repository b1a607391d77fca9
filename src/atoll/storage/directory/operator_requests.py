"""Requests of `atoll set`, `atoll stop` and `atoll chaos`, left as a file for the syncer.

Write access to the run directory is the only permission needed, since it already allows everything else. Requests also
work over a shared disk or a bucket, and a syncer that is restarting finds them when it is back.
"""

from __future__ import annotations

import contextlib
import secrets

import msgspec

from atoll.common.atomic_files import create_exclusively
from atoll.common.bucket import Location
from atoll.errors import RunError

REQUEST_FILE = "request.json"
REQUEST_BYTES_MAX = 4096


class Request(msgspec.Struct, frozen=True):
    """Settings that apply from the next slot on, a pause, or the end of the run.

    name: random, identifies the answer on the tape.
    """

    name: str
    changes: dict[str, int | float] = {}
    stop: bool = False
    pause: bool = False
    note: str = ""
    """A line for the tape, about something that was done to the run."""


def ask(run_dir: Location, changes: dict[str, int | float]) -> Request:
    """Request other settings. Raises RunError if another request is pending."""
    request = Request(secrets.token_hex(8), changes)
    if not create_exclusively(run_dir / REQUEST_FILE, msgspec.json.encode(request) + b"\n"):
        raise RunError(f"another change of run {run_dir} is pending; try again in a few seconds")
    return request


def ask_to_stop(run_dir: Location, *, pause: bool = False) -> bool:
    """Request the end of the run or a pause. Returns False while a request of another kind is pending."""
    request = Request(secrets.token_hex(8), stop=not pause, pause=pause)
    if create_exclusively(run_dir / REQUEST_FILE, msgspec.json.encode(request) + b"\n"):
        return True
    pending = asked(run_dir)
    return pending is not None and (pending.stop or (pause and pending.pause))


def ask_to_note(run_dir: Location, text: str) -> None:
    """Request that the syncer writes a line to the tape. If another request is pending, the line is dropped."""
    create_exclusively(run_dir / REQUEST_FILE, msgspec.json.encode(Request(secrets.token_hex(8), note=text)) + b"\n")


def asked(run_dir: Location) -> Request | None:
    """Return the pending request, or None. An unreadable one is removed."""
    try:
        with (run_dir / REQUEST_FILE).open("rb") as file:
            return msgspec.json.decode(file.read(REQUEST_BYTES_MAX), type=Request)
    except (FileNotFoundError, BlockingIOError):  # BlockingIOError: the store is unreachable
        return None
    except (OSError, msgspec.DecodeError):
        answered(run_dir)
        return None


def answered(run_dir: Location) -> None:
    """Remove the request, once it is processed or the caller gives up."""
    with contextlib.suppress(OSError):
        (run_dir / REQUEST_FILE).unlink(missing_ok=True)
