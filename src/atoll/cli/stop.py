"""`atoll stop`."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

from atoll.cli import arguments
from atoll.cli.console import warn
from atoll.common.bucket import Location, local_folder, poll_s
from atoll.common.options import argument
from atoll.common.thread_pool import in_background
from atoll.errors import RunError
from atoll.launcher.preflight import is_over
from atoll.launcher.process_registry import LAUNCHER, registered
from atoll.monitor.analysis.status import status
from atoll.monitor.view.reader import fold_run
from atoll.storage.directory.operator_requests import answered, ask_to_stop
from atoll.storage.directory.run_directory import TAPE_FOLDER, layout_file, read_settings
from atoll.storage.directory.terms import PauseCause, announce_pause
from atoll.storage.models.final_model import final_model_of
from atoll.storage.tape.files import is_closed, is_written
from atoll.syncer.persistence.takeover import is_running, keep_paused

POLL_S = 0.1
EXPLAIN_EVERY_S = 60.0
EXIT_FAILED = 1


@dataclass(frozen=True, kw_only=True)
class Stop:
    """End a run early and for good.

    Learners upload their remaining work, and the syncer writes the final model. This command waits for that;
    Ctrl-C ends only the waiting. To continue the run later, use `atoll pause` instead.
    """

    run: Location = argument("Directory or bucket of the run.")


@arguments.command(Stop, renamed={"--pause": "atoll pause RUN"})
def main(options: Stop) -> int:
    """Return 0 if the run is over, 1 if it ended without a model."""
    run = options.run
    shards = read_settings(run).get("shards", 1)
    if is_over(run):
        raise RunError(f"the run in {run} is over; its model is in {final_model_of(run) or run / 'model'}")
    running = runs_here(run) or is_running(run)
    if shards != 1 and not running:
        raise RunError(f"the run in {run} is paused and has shards; continue it with its command, then stop it")
    request_stop(run)
    if running:
        print(f"stopping the run in {run}; learners upload their remaining work", flush=True)
        wait_while(run, lambda: runs_here(run) or is_running(run))
    else:
        end_without_learners(run)
    return report_end(run)


def request_stop(run: Location, *, pause: bool = False) -> None:
    """Ask the syncer to end or pause the run, after any pending request that it can still answer."""
    if not layout_file(run).exists() or not (runs_here(run) or is_written(run / TAPE_FOLDER)):
        answered(run)
    wait_while(run, lambda: not ask_to_stop(run, pause=pause))


def pause(run: Location) -> None:
    """Pause the run, and wait until its processes have ended. A launcher first lets its learners upload their work."""
    launcher = registered(run).get(LAUNCHER)
    if launcher is not None and launcher.alive:
        announce_pause(run, PauseCause.REQUESTED)
        with contextlib.suppress(ProcessLookupError):
            os.kill(launcher.pid, signal.SIGTERM)
        wait_while(run, lambda: launcher.alive)
    if not (is_closed(run / TAPE_FOLDER) and keep_paused(run)):
        request_stop(run, pause=True)
        wait_while(run, lambda: not keep_paused(run))
        answered(run)  # a syncer that has died must not leave the request to the next one
    wait_while(run, lambda: runs_here(run))


def end_without_learners(run: Location) -> None:
    """Start the syncer of a paused run once more; it finds the request, writes the final model and ends."""
    command = [sys.executable, "-m", "atoll", "syncer", "--run", str(run), "--listen", "127.0.0.1:0", "--quiet"]
    syncer = in_background(
        lambda: subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    )
    wait_while(run, lambda: not syncer.done())
    done = syncer.result()
    if done.returncode:
        answered(run)
        raise RunError((done.stdout.splitlines() or [f"the syncer ended with status {done.returncode}"])[-1])


def runs_here(run: Location) -> bool:
    """Return whether the run has processes on this machine."""
    return any(each.alive for each in registered(run).values())


def wait_while(run: Location, condition: Callable[[], bool]) -> None:
    """Poll the run's store until the condition is false. A long wait shows the run's headline, which has the cause."""
    explain_at_s = time.monotonic() + EXPLAIN_EVERY_S
    while condition():
        if time.monotonic() >= explain_at_s:
            explain_at_s = time.monotonic() + EXPLAIN_EVERY_S
            with contextlib.suppress(RunError, OSError):
                warn(f"not done yet, and Ctrl-C ends only this wait. {status(fold_run(run)).headline}")
        time.sleep(poll_s(run, POLL_S))


def report_end(run: Location) -> int:
    """Print how the run ended, and return the exit status."""
    if not run.exists():
        print(f"the run in {run} had not begun, and left no files")
        return 0
    if is_over(run) and (model := final_model_of(run)):
        print(f"the run in {run} is over; its model is in {model}")
        return 0
    print(f"the run in {run} ended without a model; see `atoll status {run}` and {local_folder(run) / 'logs'}")
    return EXIT_FAILED
