"""`atoll pause`."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.cli.console import warn
from atoll.common.bucket import Location
from atoll.common.options import argument
from atoll.launcher.handles.control import pause_run
from atoll.launcher.handles.stored_run import StoredRun


@dataclass(frozen=True, kw_only=True)
class Pause:
    """Pause a run until `atoll resume`, even through restarts and takeovers.

    The syncer saves the model, and all sites wait without training. `atoll rollback` and `atoll set` work meanwhile.
    """

    run: Location = argument("Directory or bucket of the run.")


@command(Pause)
def main(options: Pause) -> int:
    """Return 0 once the run is paused."""
    run = StoredRun(options.run)
    run.check_not_over()
    pause_run(run, warn)
    print(f"the run in {options.run} is paused; to continue it: atoll resume {options.run}")
    return 0
