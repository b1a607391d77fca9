"""`atoll rollback`."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from atoll.cli.arguments import command
from atoll.cli.run_end import mark_paused
from atoll.cli.tables import table
from atoll.common.options import argument, option
from atoll.errors import ConfigError, RunError
from atoll.launcher.preflight import claim_run
from atoll.storage.checkpoints import KINDS, TIMED, UNDO, Saved, read_checkpoints
from atoll.storage.evaluations import EvalLine, read_evals
from atoll.storage.rollback import IdleRun
from atoll.syncer.bootstrap import Opened, check_unclaimed, resumed_run


@dataclass(frozen=True, kw_only=True)
class Rollback:
    """List the checkpoints of a run, or return a paused or finished run to one of them.

    The model, the outer momentum, the progress and the position in the data go back. Learners that are still training
    drop their work when they reconnect. Settings, tickets and revocations stay as they are.
    """

    run: Path = argument("Directory of the run, on this machine or a shared disk.")
    to: str | None = option(
        'A slot from the list, "best" for the lowest --eval result, or "undo" for the state before the last rollback.'
        " Default: only list the checkpoints."
    )


@command(Rollback)
def main(options: Rollback) -> int:
    """Return 0 once the list is printed or the rollback is on disk."""
    run = options.run
    opened, found = resumed_run(run), read_checkpoints(run, *KINDS)
    if opened is None or not found:
        raise RunError(
            f"the run in {run} has no checkpoint; the first is saved after a round of merges, if the disk has space "
            "and all shards store their files there"
        )
    if options.to is None:
        print(listing(found, read_evals(run)))
        print(f"to go back, pause the run and use: atoll rollback {run} --to NAME")
        return 0
    target = choose(found, options.to)
    progress = roll_back(run, opened, target)
    print(f"the run is back at the model of slot {target.checkpoint.slot}, at {progress:.0%} of its length")
    print(f"to continue, give --run {run} to the command that started it")
    if target.kind != UNDO:
        print(f"to undo this: atoll rollback {run} --to undo")
    return 0


def name_of(saved: Saved) -> str:
    """Return the value of `--to` for a checkpoint."""
    return str(saved.checkpoint.slot) if saved.kind == TIMED else saved.kind


def choose(found: Sequence[Saved], to: str) -> Saved:
    """Return the checkpoint with this name, or else with this slot. Raises ConfigError if there is none."""
    by_name = {str(each.checkpoint.slot): each for each in found} | {name_of(each): each for each in found}
    if to not in by_name:
        raise ConfigError(f"to={to!r:.60} is not a checkpoint; choose one of {', '.join(map(name_of, found))}")
    return by_name[to]


def listing(found: Sequence[Saved], evals: Sequence[EvalLine]) -> str:
    """Return a table of the checkpoints."""
    rows = [("name", "slot", "saved", "progress", "evaluation")]
    for saved in found:
        each = saved.checkpoint
        earlier = [f"{line.loss:g} at slot {line.slot}" for line in evals if line.slot <= each.slot]
        evaluation = f"{each.loss:g}" if each.loss is not None else earlier[-1] if earlier else "-"
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(each.time_s))
        rows.append((name_of(saved), str(each.slot), when, f"{each.progress:.0%} of {each.length}", evaluation))
    return table(rows)


def roll_back(run: Path, opened: Opened, target: Saved) -> float:
    """Roll the run back and return its progress. Raises RunError if it is running or its disk fails."""
    try:
        check_unclaimed(run)
    except RunError:
        raise RunError(f"the run in {run} is in progress; pause it first: atoll stop {run} --pause") from None
    claim = claim_run(run)
    try:
        progress = IdleRun(run, opened.config, opened.layout).roll_back(target)
    except OSError as error:
        raise RunError(f"the rollback did not complete ({error}); fix that, and repeat the command") from error
    finally:
        os.close(claim)
    mark_paused(run)
    return progress
