"""Pauses, stops and reconfigures a run from outside, through requests in its store."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable

from atoll.common.bucket import poll_s
from atoll.common.thread_pool import in_background
from atoll.errors import RunError
from atoll.launcher.handles.stored_run import POLL_S, StoredRun
from atoll.launcher.keeper import send_signal
from atoll.launcher.process_registry import LAUNCHER, registered
from atoll.storage.directory.operator_requests import ask_to_change, ask_to_stop, remove_request
from atoll.storage.directory.run_directory import layout_file
from atoll.storage.directory.terms import PauseCause, announce_pause
from atoll.storage.tape.files import TapeReader, is_closed, is_written
from atoll.storage.tape.records import SettingsLine
from atoll.syncer.persistence.takeover import keep_paused

RESPONSE_TIMEOUT_S = 30.0
Warn = Callable[[str], None]


def request_stop(run: StoredRun, warn: Warn, *, pause: bool = False) -> None:
    """Ask the syncer to end or pause the run. An earlier request comes first, if a syncer can still answer it."""
    has_begun = layout_file(run.location).exists()
    can_be_answered = has_begun and (run.has_local_processes() or is_written(run.tape))
    if not can_be_answered:
        remove_request(run.location)
    run.wait_while(lambda: not ask_to_stop(run.location, pause=pause), warn)


def pause_run(run: StoredRun, warn: Warn) -> None:
    """Pause the run, and wait until its processes have ended. A launcher first lets its learners upload their work."""
    launcher = registered(run.location).get(LAUNCHER)
    if launcher is not None and launcher.is_alive:
        announce_pause(run.location, PauseCause.REQUESTED)
        send_signal(launcher.pid, signal.SIGTERM)
        run.wait_while(lambda: launcher.is_alive, warn)
    is_paused = is_closed(run.tape) and keep_paused(run.location)
    if not is_paused:
        request_stop(run, warn, pause=True)
        run.wait_while(lambda: not keep_paused(run.location), warn)
        remove_request(run.location)  # A syncer that has died must not leave the request to the next one.
    run.wait_while(run.has_local_processes, warn)


def finish_paused_run(run: StoredRun, warn: Warn) -> None:
    """Start the syncer of a paused run once more. It finds the request to stop, writes the final model and exits."""
    options = ["--run", str(run.location), "--listen", "127.0.0.1:0", "--quiet"]
    command = [sys.executable, "-m", "atoll", "syncer", *options]
    syncer = in_background(
        lambda: subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    )
    run.wait_while(lambda: not syncer.done(), warn)
    result = syncer.result()
    if result.returncode:
        remove_request(run.location)
        lines = result.stdout.splitlines()
        raise RunError(lines[-1] if lines else f"the syncer ended with status {result.returncode}")


def request_changes(run: StoredRun, changes: dict[str, int | float]) -> SettingsLine:
    """Ask the syncer to change settings, and return its answer from the tape. Raises RunError if there is none."""
    reader = TapeReader(run.tape, first=-1)
    request = ask_to_change(run.location, changes)
    deadline_s = time.monotonic() + RESPONSE_TIMEOUT_S
    while time.monotonic() < deadline_s:
        for entry in reader.entries():
            if isinstance(entry.record, SettingsLine) and entry.record.request == request.name:
                return entry.record
        time.sleep(poll_s(run.location, POLL_S))
    remove_request(run.location)
    raise RunError(
        f"the syncer of run {run.location} did not respond in {RESPONSE_TIMEOUT_S:.0f} s; nothing changed; is it "
        "suspended?"
    )
