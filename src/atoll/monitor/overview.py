"""The read model of a run's closed tape files, saved so that no reader gets slower as the run gets older.

`overview.msgpack` is only a cache. If it is missing, damaged or from another version, readers use the whole tape.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import Counter, defaultdict, deque
from typing import Any, get_args, get_origin

import msgspec

from atoll.common.atomic_files import write_atomic
from atoll.common.bucket import Location
from atoll.common.version import __version__
from atoll.errors import RunError
from atoll.monitor.run_view import RunView
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.tape.files import FILE_BYTES_MAX, read_past, tape_files
from atoll.storage.tape.records import TapeFile

OVERVIEW_FILE = "overview.msgpack"
BEHIND_BYTES = FILE_BYTES_MAX // 2
"""Size of the closed files that are worth a new overview."""
POLL_S = 60.0


class Overview(msgspec.Struct):
    """The view after these tape files."""

    version: str
    files: list[TapeFile]
    view: RunView


def load_overview(run: Location, view: RunView) -> int:
    """Bring a new view to the state of the overview, and return the number of tape files that it covers."""
    try:
        saved = msgspec.msgpack.decode((run / OVERVIEW_FILE).read_bytes(), type=Overview, dec_hook=_container)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return 0
    if saved.version != __version__ or saved.files != tape_files(run / TAPE_FOLDER)[: len(saved.files)]:
        return 0
    vars(view).update(vars(saved.view), live=view.live, all_sessions=view.all_sessions)
    return len(saved.files)


def update_overview(run: Location) -> None:
    """Add the tape files that were closed since the last overview. Raises OSError or RunError."""
    view = RunView(live=True, all_sessions=True)
    closed = tape_files(run / TAPE_FOLDER)[:-1]
    first = load_overview(run, view)
    if sum(each.size_bytes for each in closed[first:]) < BEHIND_BYTES:
        return
    for entry in read_past(run / TAPE_FOLDER, lambda _: None, first, len(closed)):
        if entry.record is not None:
            view.feed(entry.record)
    write_atomic(run / OVERVIEW_FILE, msgspec.msgpack.encode(Overview(__version__, closed, view), enc_hook=list))


def keep_overview(run: Location) -> None:
    """Update the overview in the background whenever a tape file has begun, for as long as this process lives."""

    def follow() -> None:
        known = 1
        while True:
            time.sleep(POLL_S)
            with contextlib.suppress(OSError, RunError):  # the syncer reports what is wrong with the store
                if (count := len(list((run / TAPE_FOLDER).iterdir()))) != known:
                    update_overview(run)
                    known = count

    threading.Thread(target=follow, name="atoll-overview", daemon=True).start()


def _container(kind: Any, value: Any) -> Any:
    """Decode the containers that msgspec does not have."""
    origin = get_origin(kind)
    (first, *second) = get_args(kind)
    if origin is deque:
        return deque(msgspec.convert(each, first) for each in value)
    if origin is Counter:
        return Counter({msgspec.convert(key, first): count for key, count in value.items()})
    return defaultdict(second[0], {key: msgspec.convert(each, second[0]) for key, each in value.items()})
