"""Requests of `atoll set`, `atoll stop`, `atoll pause` and `atoll chaos`, left as files for the syncer.

Write access to the run directory is the only permission needed, since it already allows everything else. Requests also
work over a shared disk or a bucket, and a syncer that is restarting finds them when it is back.
"""

import contextlib
import os
import secrets
from enum import Enum, auto
from pathlib import Path

import msgspec

from atoll.common.files.atomic_files import create_exclusively, write_atomic
from atoll.common.files.bucket import Location, has_file
from atoll.common.files.json_files import read_json
from atoll.errors import RunError
from atoll.storage.directory.plan_review import close_review, read_review

REQUEST_FILE = "request.json"
PAUSE_FILE = "paused"
"""No syncer leads the run while this file exists. Unlike a request, it stays until `atoll resume`."""
REQUEST_BYTES_MAX = 4096


class PauseCause(Enum):
    """The commands that keep a run's sites waiting."""

    PAUSE = auto()
    """`atoll pause`, until `atoll resume`."""
    NEW_PLAN = auto()
    """`atoll resume --new-recipe`, while it runs."""


class OperatorRequest(msgspec.Struct, frozen=True):
    """A request for other settings, the end of the run, or a note on the tape."""

    name: str
    """A random name that identifies the syncer's answer on the tape."""
    changes: dict[str, int | float] = {}
    """Settings that apply from the next slot on."""
    stop: bool = False
    note: str = ""
    """A line for the tape, about something that was done to the run."""


def ask_to_change(run_dir: Location, changes: dict[str, int | float]) -> OperatorRequest:
    """Request other settings. Raises RunError if another request is pending."""
    request = OperatorRequest(_random_name(), changes)
    if not _submit(run_dir, request):
        raise RunError(f"another change of run {run_dir} is pending; try again in a few seconds")
    return request


def ask_to_stop(run_dir: Location) -> bool:
    """Request the end of the run. Returns False while a request of another kind is pending."""
    if _submit(run_dir, OperatorRequest(_random_name(), stop=True)):
        return True
    pending = pending_request(run_dir)
    return pending is not None and pending.stop


def begin_pause(run_dir: Location) -> None:
    """Make the run's syncer pause, and keep all others from continuing it. Raises OSError."""
    write_atomic(run_dir / PAUSE_FILE, b"`atoll resume` removes this file.\n")


def end_pause(run_dir: Location) -> None:
    """Let a syncer continue the run, also during a review of its plan. Raises OSError."""
    close_review(run_dir)
    (run_dir / PAUSE_FILE).unlink(missing_ok=True)


def pause_cause(run_dir: Location) -> PauseCause | None:
    """Return the command that holds the run, if any. Raises OSError."""
    _refresh_names(run_dir)
    if read_review(run_dir) is not None:
        return PauseCause.NEW_PLAN
    return PauseCause.PAUSE if has_file(run_dir / PAUSE_FILE) else None


def is_paused(run_dir: Location) -> bool:
    """Return whether a command holds the run. Raises OSError."""
    return pause_cause(run_dir) is not None


def ask_to_note(run_dir: Location, text: str) -> None:
    """Request that the syncer writes a line to the tape. If another request is pending, the line is dropped."""
    _submit(run_dir, OperatorRequest(_random_name(), note=text))


def pending_request(run_dir: Location) -> OperatorRequest | None:
    """Return the pending request, or None. One that is damaged, or private to another user, is removed.

    Raises OSError if the store fails.
    """
    _refresh_names(run_dir)
    try:
        return read_json(run_dir / REQUEST_FILE, OperatorRequest, REQUEST_BYTES_MAX)
    except PermissionError, msgspec.DecodeError:  # It would block all later requests.
        remove_request(run_dir)
        return None
    except FileNotFoundError, NotADirectoryError:
        return None


def remove_request(run_dir: Location) -> None:
    """Remove the request, once it is processed or the caller gives up."""
    with contextlib.suppress(OSError):
        (run_dir / REQUEST_FILE).unlink(missing_ok=True)


def _refresh_names(run_dir: Location) -> None:
    """Make new files from other machines visible. NFS caches a missing name for a minute, or until its folder opens."""
    if isinstance(run_dir, Path):
        with contextlib.suppress(OSError):
            os.close(os.open(run_dir, os.O_RDONLY))


def _submit(run_dir: Location, request: OperatorRequest) -> bool:
    """Write the request's file. Returns False if another request is pending."""
    return create_exclusively(run_dir / REQUEST_FILE, msgspec.json.encode(request) + b"\n")


def _random_name() -> str:
    return secrets.token_hex(8)
