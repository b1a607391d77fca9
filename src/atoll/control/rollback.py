"""Lists the checkpoints to which a run can return, and returns it to one."""

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter

from atoll.common.files.bucket import Location
from atoll.control.stored_run import StoredRun
from atoll.errors import ConfigError, RunError
from atoll.monitor.display.run_end import refresh_summary
from atoll.storage.checkpoints.reader import read_best
from atoll.storage.directory.operator_requests import begin_pause
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.directory.terms import has_waiting_syncer
from atoll.storage.logs.evaluations import read_evals
from atoll.storage.tape.files import load_past
from atoll.storage.tape.records import Checkpoint, CheckpointKind, ReopenedLine
from atoll.syncer.persistence.takeover import TermWatch
from atoll.tensors.hashing import whole_hash


def checkpoints_of(run: Location, *, until_damage: bool = False) -> list[Checkpoint]:
    """Return the checkpoints of the tape and the best one, by slot, each with its own evaluation."""
    on_tape = load_past(run / TAPE_FOLDER, until_damage=until_damage).snapshot.committed.checkpoints
    loss_by_hash = {result.hash: result.loss for result in read_evals(run)}
    checkpoints = []
    for checkpoint in on_tape:
        model_hash = whole_hash(fragment.update_hash for fragment in checkpoint.fragments)
        checkpoints.append(replace(checkpoint, loss=loss_by_hash.get(model_hash)))
    best = read_best(run)
    if best is not None:
        checkpoints.append(best)
    return sorted(checkpoints, key=lambda checkpoint: checkpoint.slot)


def name_of(checkpoint: Checkpoint) -> str:
    """Return the value of `--to` for a checkpoint."""
    return checkpoint.kind if checkpoint.kind in (CheckpointKind.BEST, CheckpointKind.UNDO) else str(checkpoint.slot)


def choose(checkpoints: Sequence[Checkpoint], to: str, option: str = "to") -> Checkpoint:
    """Return the checkpoint with this name, or else with this slot. Raises ConfigError if there is none."""
    names = ", ".join(map(name_of, checkpoints))
    if to == CheckpointKind.BEST:
        evaluated = [checkpoint for checkpoint in reversed(checkpoints) if checkpoint.loss is not None]
        if not evaluated:
            raise ConfigError(f"no stored checkpoint was evaluated (`atoll eval`); choose one of {names}")
        return min(evaluated, key=attrgetter("loss"))
    by_name = {str(checkpoint.slot): checkpoint for checkpoint in checkpoints}
    by_name |= {name_of(checkpoint): checkpoint for checkpoint in checkpoints}
    if to not in by_name:
        raise ConfigError(f"{option}={to!r:.60} is not a checkpoint; choose one of {names}")
    return by_name[to]


def roll_back(run: StoredRun, target: Checkpoint, *, skip_data: bool, lr_scale: float | None) -> ReopenedLine:
    """Roll the run back, and return the line on the tape. Raises RunError if it is running or its disk fails."""
    location = run.location
    watch = TermWatch(location)
    while not watch.poll() and watch.sign.is_command:
        watch.sleep()
    if not watch.poll() and run.has_syncer():
        raise RunError(f"the run in {location} is in progress; pause it first: atoll pause {location}")
    try:
        if has_waiting_syncer(location):  # It would continue the run before its owner has checked the result.
            begin_pause(location)
        reopened = run.idle().roll_back(target, skip_data=skip_data, lr_scale=lr_scale)
    except OSError as error:
        raise RunError(f"the rollback did not complete ({error}); fix that, and repeat the command") from error
    refresh_summary(location)
    return reopened
