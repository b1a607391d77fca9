"""`atoll pause`."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.cli.stop import pause, runs_here
from atoll.common.bucket import Location
from atoll.common.options import argument
from atoll.errors import RunError
from atoll.launcher.preflight import is_over
from atoll.storage.directory.run_directory import read_settings
from atoll.storage.models.final_model import final_model_of
from atoll.syncer.persistence.takeover import is_running


@dataclass(frozen=True, kw_only=True)
class Pause:
    """Pause a run, like Ctrl-C in its terminal. Other sites keep training.

    The syncer saves the model and exits. The command that started the run continues it.
    """

    run: Location = argument("Directory or bucket of the run.")


@command(Pause)
def main(options: Pause) -> int:
    """Return 0 once the run is paused."""
    run = options.run
    read_settings(run)
    if is_over(run):
        raise RunError(f"the run in {run} is over; its model is in {final_model_of(run) or run / 'model'}")
    if not (runs_here(run) or is_running(run)):
        raise RunError(f"the run in {run} is not running; the command that started it continues it")
    pause(run)
    print(f"the run in {run} is paused; the command that started it continues it, with --run {run}")
    return 0
