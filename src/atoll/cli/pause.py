"""`atoll pause`."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.cli.console import warn
from atoll.common.bucket import Location
from atoll.common.options import argument
from atoll.errors import RunError
from atoll.launcher.handles.control import pause_run
from atoll.launcher.handles.stored_run import StoredRun


@dataclass(frozen=True, kw_only=True)
class Pause:
    """Pause a run, like Ctrl-C in its terminal. Other sites keep training.

    The syncer saves the model and exits. The command that started the run continues it.
    """

    run: Location = argument("Directory or bucket of the run.")


@command(Pause)
def main(options: Pause) -> int:
    """Return 0 once the run is paused."""
    run = StoredRun(options.run)
    run.check_not_over()
    if not run.is_active():
        raise RunError(f"the run in {options.run} is not running; the command that started it continues it")
    pause_run(run, warn)
    print(f"the run in {options.run} is paused; the command that started it continues it, with --run {options.run}")
    return 0
