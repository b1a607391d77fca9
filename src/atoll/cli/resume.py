"""`atoll resume`."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.cli.console import warn
from atoll.common.bucket import Location
from atoll.common.options import argument
from atoll.launcher.handles.control import resume_run
from atoll.launcher.handles.stored_run import StoredRun


@dataclass(frozen=True, kw_only=True)
class Resume:
    """Continue a run after `atoll pause`. Its waiting syncers and sites go on by themselves."""

    run: Location = argument("Directory or bucket of the run.")


@command(Resume)
def main(options: Resume) -> int:
    """Return 0 once the pause has ended."""
    run = StoredRun(options.run)
    run.check_not_over()
    has_leader = resume_run(run, warn)
    if has_leader:
        print(f"the run in {options.run} continues")
    else:
        print(f"the run may continue, but has no syncer; repeat the command that started it, with --run {options.run}")
    return 0
