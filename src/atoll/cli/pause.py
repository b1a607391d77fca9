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

    The syncer saves the model and exits. To continue, add --run RUN to the command that started the run.
    """

    run: Location = argument("Directory or bucket of the run.")


@command(Pause)
def main(options: Pause) -> int:
    """Return 0 once the run is paused."""
    run = StoredRun(options.run)
    run.check_not_over()
    how_to_continue = f"the command that started it continues it, with --run {options.run}"
    if not run.is_active():
        raise RunError(f"the run in {options.run} is not running; {how_to_continue}")
    pause_run(run, warn)
    print(f"the run in {options.run} is paused; {how_to_continue}")
    return 0
