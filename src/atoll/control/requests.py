"""The owner's commands: pause, resume, stop and other settings.

Each leaves a request in the run's store, which the holder of the term handles. If the run has no syncer, the command
takes the term, and runs the same handler itself.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from atoll.common.files.bucket import is_present
from atoll.common.wait_notice import logging_wait, reporting_wait
from atoll.control.stored_run import StoredRun
from atoll.errors import ConfigError, RunError
from atoll.monitor.display.console import Console
from atoll.monitor.display.run_end import refresh_summary
from atoll.plan.changes import apply_changes
from atoll.protocol.ticket import is_over as is_ticket_over
from atoll.storage.directory.operator_requests import (
    ask_to_change,
    ask_to_stop,
    begin_pause,
    end_pause,
    is_paused,
    pending_request,
    remove_request,
)
from atoll.storage.directory.process_registry import read_listening
from atoll.storage.directory.run_directory import layout_file
from atoll.storage.directory.terms import has_waiting_syncer, newest_number
from atoll.storage.tape.files import TapeReader, is_closed, is_written
from atoll.storage.tape.first_settings import check_unedited
from atoll.storage.tape.records import Record, SettingsLine
from atoll.syncer.machine.roles import EXIT_PAUSED
from atoll.syncer.persistence.takeover import TermWatch, fence_last_syncer

RESPONSE_TIMEOUT_S = 30.0
Warn = Callable[[str], None]


def pause_run(run: StoredRun, warn: Warn) -> None:
    """Pause the run, and wait until its syncer has saved it. Raises RunError if it ends or resumes meanwhile."""
    location = run.location
    begin_pause(location)
    run.wait_while(lambda: is_paused(location) and not fence_last_syncer(location), warn)
    if run.is_over():
        end_pause(location)
        run.check_not_over()
    if not is_paused(location):
        raise RunError(f"another command has resumed the run in {location}; repeat this one to pause it")


def resume_run(run: StoredRun, warn: Warn) -> bool:
    """End a pause, and wait until a waiting syncer leads the run. Return False if the run has no syncer."""
    location = run.location
    check_unedited(location)  # Every waiting syncer would refuse to lead, and exit.
    paused_term = newest_number(location)
    end_pause(location)

    def is_leader_due() -> bool:
        return has_waiting_syncer(location) and is_closed(run.tape) and newest_number(location) == paused_term

    run.wait_while(is_leader_due, warn)
    return run.has_syncer()


def stop_run(run: StoredRun, warn: Warn) -> None:
    """End the run, and wait until it is over. Raises RunError if another command pauses it, or no syncer can start."""
    location = run.location
    if run.is_active() or has_waiting_syncer(location):
        request_stop(run, warn)
        print(f"stopping the run in {location}; learners upload their remaining work", flush=True)
        run.wait_while(lambda: _is_stopping(run), warn)
        if pending_request(location) is None or run.is_over():
            return
    _lead_to_the_end(run, warn)


def request_stop(run: StoredRun, warn: Warn) -> None:
    """Ask for the end of the run, even if it is paused. An earlier request comes first, if it can be answered."""
    if is_paused(run.location):
        check_unedited(run.location)  # Every waiting syncer would refuse to lead, and exit.
    has_begun = is_present(layout_file(run.location))
    can_be_answered = has_begun and (run.has_local_processes() or is_written(run.tape))
    if not can_be_answered or is_paused(run.location):
        remove_request(run.location)
    run.wait_while(lambda: not ask_to_stop(run.location), warn)
    end_pause(run.location)


def _is_stopping(run: StoredRun) -> bool:
    """Return whether a syncer is ending the run, or a standby is about to."""
    if is_paused(run.location) and not run.is_over():
        raise _paused_error(run)
    may_take_over = has_waiting_syncer(run.location)  # This comes first, because a standby withdraws once it leads.
    if run.is_active():
        return True
    return may_take_over and not is_ticket_over(run.location)


def _paused_error(run: StoredRun) -> RunError:
    return RunError(f"another command has paused the run in {run.location}; repeat this one to stop it")


def _lead_to_the_end(run: StoredRun, warn: Warn) -> None:
    """Be the run's syncer until it is over. Raises KeyboardInterrupt if a signal comes first."""
    from atoll.syncer.service.driver import SyncerService  # A late import of gRPC keeps the other commands fast.
    from atoll.syncer.service.options import SyncerCommand

    location = run.location
    listening = read_listening(location)
    if listening is not None and listening.machines > 1:
        raise RunError(f"the run in {location} needs several machines; start its syncer and shards, then stop it")
    has_waiting_sites = run.has_waiting_sites()
    listen = None if has_waiting_sites else "127.0.0.1:0"  # Only waiting sites need the run's own port.
    command = SyncerCommand(run=location, listen=listen)
    service = SyncerService(command, _Silent, is_stopping=True, has_waiting_sites=has_waiting_sites)
    request_stop(run, warn)
    try:
        with reporting_wait(lambda: warn(f"still waiting. {run.headline()}")):
            exit_status = service.run()
    finally:
        remove_request(location)
    if exit_status == EXIT_PAUSED:
        raise _paused_error(run)
    if exit_status != 0:
        raise KeyboardInterrupt


class _Silent(Console):
    """Prints nothing, because `atoll stop` reports the end itself."""

    def show(self, text: str) -> None:
        pass

    announce = show
    warn = show

    def record(self, record: Record) -> None:
        self.replay.feed(record)

    def show_end(self, lines: Sequence[str], summary: dict[str, Any] | None) -> None:
        pass


def change_settings(run: StoredRun, changes: dict[str, int | float]) -> SettingsLine:
    """Change settings, and return the line on the tape. Raises ConfigError if they are refused, and RunError."""
    config = run.config()
    if config is None:
        raise RunError(
            f"the run in {run.location} has not begun, because no learner has joined; set its options when you start it"
        )
    apply_changes(config, run.plan(), changes)  # A mistake is reported at once, and takes no term.
    answer = _ask_leader(run, changes) if run.has_syncer() else None
    if answer is None:
        answer = run.idle().change(changes)
        refresh_summary(run.location)
    if answer.refused:
        raise ConfigError(answer.refused)
    return answer


def _ask_leader(run: StoredRun, changes: dict[str, int | float]) -> SettingsLine | None:
    """Return the leader's answer, or None if its term has ended without one. Raises RunError if it stays silent."""
    location = run.location
    reader = TapeReader(run.tape, first=-1)
    watch = TermWatch(location)
    request = ask_to_change(location, changes)
    deadline_s = time.monotonic() + RESPONSE_TIMEOUT_S
    try:
        with logging_wait(f"the syncer of run {location} has not responded; waiting up to {RESPONSE_TIMEOUT_S:.0f} s"):
            while True:
                is_gone = watch.poll()  # This comes first, so that no answer is missed.
                for entry in reader.entries():
                    if isinstance(entry.record, SettingsLine) and entry.record.request == request.name:
                        return entry.record
                if is_gone:
                    return None
                if time.monotonic() >= deadline_s and not is_paused(location) and not run.is_over():
                    raise RunError(
                        f"the syncer of run {location} did not respond in {RESPONSE_TIMEOUT_S:.0f} s; nothing "
                        "changed; repeat the command, unless it is suspended"
                    )
                watch.sleep()
    finally:
        with suppress(OSError):  # This must not hide the answer, or the first error.
            if pending_request(location) == request:
                remove_request(location)
