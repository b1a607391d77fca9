"""Keeps a repeated `atoll run` without `--run` from starting at zero beside its unfinished run.

Only the user can tell whether the script or its config was edited meanwhile, so the command stops and asks.
"""

import hashlib
from pathlib import Path

from atoll.common.files.atomic_files import write_atomic
from atoll.common.files.bucket import Location
from atoll.common.files.store_errors import is_temporary
from atoll.common.limits import COUNT_MAX
from atoll.errors import ConfigError, RunError
from atoll.launcher.run_options import Run
from atoll.storage.directory.run_directory import COMMANDS_FILE, TAPE_FOLDER
from atoll.storage.tape.files import load_past
from atoll.storage.tape.states import Phase
from atoll.syncer.service.first_options import given_options


def digest_of_command(options: Run) -> str:
    """Identify a command by its script, the script's arguments and the options of the run, but not of the machine.

    It is a digest, because the arguments may contain secrets.
    """
    command = (options.script, sorted(given_options(options).items()))
    return hashlib.sha256(repr(command).encode()).hexdigest()


def record_command(run_dir: Location, digest: str) -> None:
    """Add a command to those that have started or continued a run on this disk."""
    if not isinstance(run_dir, Path):
        return
    digests = _commands_of(run_dir)
    if digest not in digests:
        write_atomic(run_dir / COMMANDS_FILE, "\n".join([*digests, digest, ""]).encode())


def check_no_unfinished_run(options: Run, new_run_dir: Path) -> None:
    """Raise ConfigError if this command has an unfinished run in the folder that would get the new one."""
    digest = digest_of_command(options)
    for run_dir in sorted(new_run_dir.parent.glob("*"), reverse=True):  # Default names begin with their time.
        if digest in _commands_of(run_dir) and _has_unfinished_training(run_dir):
            raise ConfigError(
                f"this command has an unfinished run; to continue it, add --run {run_dir}; to start anew, add --run "
                f"{new_run_dir}"
            )


def _commands_of(run_dir: Path) -> list[str]:
    try:
        return (run_dir / COMMANDS_FILE).read_text(errors="replace").split()
    except OSError as error:
        if is_temporary(error):
            raise
        return []  # The folder holds no run, or that of another user.


def _has_unfinished_training(run_dir: Path) -> bool:
    try:
        state = load_past(run_dir / TAPE_FOLDER, COUNT_MAX).snapshot.run_state()
    except RunError:  # Continuing the run shows how to repair its tape.
        return True
    return state.reached > 0 and state.phase != Phase.OVER
