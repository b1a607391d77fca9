"""`atoll backup`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from atoll.cli.arguments import command
from atoll.common.options import argument, required


@dataclass(frozen=True, kw_only=True)
class Backup:
    """Copy a run while it continues, with everything needed to resume it.

    Step logs, process logs, and contributions kept for an audit are not copied.
    """

    run: Path = argument("Directory of the run, on this machine or a shared disk.")
    to: Path = required("New directory for the copy; it appears once the copy is complete.")


@command(Backup)
def main(options: Backup) -> int:
    """Return 0 if the copy is complete."""
    from atoll.storage.backup import backup_run

    rows = backup_run(options.run, options.to)
    print(f"{options.to}: the run up to slot {max(row.slot for row in rows)}")
    print(f"to continue from this copy, give --run {options.to} to the command that started the run")
    return 0
