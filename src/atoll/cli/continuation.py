"""Extends an existing run, or reports that it is over, for `atoll run` and `atoll syncer`."""

from __future__ import annotations

from contextlib import suppress

from atoll.cli.console import Console
from atoll.cli.run_end import close_run, refresh_summary
from atoll.common.bucket import Location
from atoll.common.limits import COUNT_MAX
from atoll.errors import NothingMergedError
from atoll.launcher.options import RunOptions
from atoll.monitor.view.reader import fold_run
from atoll.protocol.config import Length, with_changes
from atoll.protocol.ticket import OVER as TICKET_OVER
from atoll.protocol.ticket import is_over as is_ticket_over
from atoll.storage.checkpoints.merged_model import MergedReader
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.directory.terms import newest_number, newest_term
from atoll.storage.tape.files import load_past
from atoll.syncer.machine.slots.tuning import RESCALED, apply_changes
from atoll.syncer.persistence.bootstrap import resumed_run
from atoll.syncer.serving.credentials import (
    store_ticket,
)


def over_text(run: Location) -> str:
    """Return the answer to a command that would continue a finished run."""
    remedy = "to keep training, give Atoll a greater --epochs, --steps or --tokens (the script's length is ignored)"
    return f"the run in {run} is over; its model is in {run / 'model'}; {remedy}"


def report_over(run: Location) -> int:
    """Print that a run is over. If its syncer was killed at the very end, first write the model and the summary."""
    if not is_ticket_over(run):
        newest = newest_term(run)
        was_killed = newest is not None and not newest[0].released
        if was_killed:
            with suppress(NothingMergedError):
                MergedReader(run).export()
        close_run(run, fold_run(run), is_paused=False)
        store_ticket(run, TICKET_OVER)
    print(over_text(run))
    return 0


def greater_length(options: RunOptions, run: Location) -> Length | None:
    """Return the length on the command line if it extends the run. Raises ConfigError if it contradicts the run's.

    The length with which the run began is ignored, so that its first command still works after an extension.
    """
    opened = resumed_run(run)
    given = options.length()
    if opened is None or not given.amount:
        return None
    length = opened.config.with_length(given).length
    if length == opened.config.length:
        return None
    past = load_past(run / TAPE_FOLDER, COUNT_MAX, until_damage=True)
    config = with_changes(opened.config, past.snapshot.run_state().changes)
    if length == config.length or not past.lines:
        return None
    return apply_changes(config, {given.unit: given.amount}).length


def extend_run(run: Location, length: Length, console: Console) -> int:
    """Extend a run that has no syncer, and print the effect on its schedules. Return the number of the new term."""
    from atoll.storage.checkpoints.rollback import IdleRun

    opened = resumed_run(run)
    assert opened is not None
    progress = IdleRun(run, opened.config, opened.layout).extend(length)
    refresh_summary(run)
    console.announce(f"the run now lasts {length}; {RESCALED.format(progress)}")
    return newest_number(run)
