"""Copies a checkpoint of a run into a new, independent run (R54). The parent is only read.

A store holds a run only once it has run.toml, so that file is written last. Until then, a marker shows that the other
files are the remains of a fork, which the next attempt may remove.
"""

import secrets
from collections.abc import Callable
from contextlib import closing

from atoll.common.files.atomic_files import create_exclusively, is_vacant, remove_tree, write_atomic
from atoll.common.files.bucket import Location, is_present, make_folder
from atoll.errors import DamagedError, RunError
from atoll.protocol.config import RunConfig
from atoll.protocol.plan import Plan
from atoll.storage.checkpoints.reader import CheckpointReader, copy_checkpoint
from atoll.storage.checkpoints.reopening import Reopening
from atoll.storage.directory.run_directory import (
    CHECKPOINTS_FOLDER,
    FORK_MARKER,
    SETTINGS_FILE,
    TAPE_FOLDER,
    RunDir,
    create_local_folder,
    remove_run,
    toml_bytes,
)
from atoll.storage.directory.terms import TERMS_FOLDER, take_term
from atoll.storage.tape.files import Tape, load_past
from atoll.storage.tape.records import Checkpoint, Record, ReopenedLine, RunLine, checkpoint_name
from atoll.tensors.layout import Layout

FIRST_TERM = 1
MakeRunLine = Callable[[RunConfig, Plan, Layout], RunLine]


class Fork:
    """One attempt to fork a run.

    Args:
        parent: Directory or bucket of the run.
        config: The settings with which it began.
        layout: Its model's layout.
        new: The store of the fork, which must be empty or hold an unfinished fork.
    """

    def __init__(self, parent: Location, config: RunConfig, layout: Layout, new: RunDir) -> None:
        self._parent = parent
        self._config = config
        self._layout = layout
        self._new = new
        self._marker = new.path / FORK_MARKER
        self._checkpoint_name = checkpoint_name(FIRST_TERM, secrets.randbelow(10**6))
        """Random, so that a slow attempt cannot overwrite the files of one that has overtaken it."""

    def create(self, target: Checkpoint, make_run_line: MakeRunLine) -> ReopenedLine:
        """Copy a checkpoint and check it, one fragment at a time. Return the line with which the fork begins.

        Raises:
            DamagedError: The checkpoint is damaged, or the parent's syncer has removed it meanwhile.
            RunError: The store of the fork holds something else.
            OSError: A store has failed.
        """
        self._claim()
        try:
            copy = self._copy(target)
        finally:
            self._check_not_overtaken()
        snapshot = load_past(self._parent / TAPE_FOLDER, until_damage=True).snapshot
        reopening = Reopening(snapshot, copy, self._config, FIRST_TERM, now_ns=0)
        config = reopening.fork_config(self._new.run_id)
        layout = self._layout.with_extra(target.plan.model_settings)
        *lines, reopened = reopening.fork()
        assert isinstance(reopened, ReopenedLine)
        self._new.write_layout(layout, config.shards)
        self._write_tape([make_run_line(config, reopening.fork_plan(), layout), *lines, reopened])
        self._commit(config)
        return reopened

    def abandon(self) -> None:
        """Remove what a failed `create` has written. The marker stays, so that no new run begins there by mistake."""
        if self._is_ours() and not is_present(self._new.settings_file):
            remove_run(self._new.path, keep=True)

    def _is_ours(self) -> bool:
        return is_present(self._marker) and self._marker.read_bytes() == self._new.run_id.encode()

    def _check_not_overtaken(self) -> None:
        """Remove this attempt's copy and raise RunError, if another attempt has claimed the store."""
        if not self._is_ours():
            remove_tree(self._new.path / CHECKPOINTS_FOLDER / self._checkpoint_name)
            raise RunError(f"another command has written to {self._new.path}; choose another name for the fork")

    def _claim(self) -> None:
        """Mark the store, and remove what an earlier attempt has left there."""
        path = self._new.path
        if is_present(path / SETTINGS_FILE):
            raise RunError(f"{path} already holds a run; choose another name for the fork")
        make_folder(path, parents=True)
        if not is_present(self._marker) and not is_vacant(path):
            raise RunError(f"{path} is not empty; choose another name for the fork")
        write_atomic(self._marker, self._new.run_id.encode())
        remove_run(path, keep=True)
        create_local_folder(path)
        for folder in (CHECKPOINTS_FOLDER, TERMS_FOLDER):
            make_folder(path / folder)

    def _copy(self, target: Checkpoint) -> Checkpoint:
        path = self._new.path
        try:
            copy = copy_checkpoint(self._parent, target, self._checkpoint_name, path)
        except FileNotFoundError as error:
            raise DamagedError(f"{error.filename} is missing") from error
        try:
            return CheckpointReader(path, self._config, self._layout).for_training(copy)
        except DamagedError as error:
            raise DamagedError(f"a file in {self._parent / CHECKPOINTS_FOLDER / target.name} is damaged") from error

    def _write_tape(self, lines: list[Record]) -> None:
        term = take_term(self._new.path, FIRST_TERM, released=True, is_command=True)
        with closing(Tape(self._new.tape, term.number, term.holder)) as tape:
            for line in lines:
                tape.append(line)

    def _commit(self, config: RunConfig) -> None:
        self._check_not_overtaken()
        if not create_exclusively(self._new.settings_file, toml_bytes(config.to_dict())):
            raise RunError(f"{self._new.path} already holds a run; choose another name for the fork")
        self._marker.unlink()
