"""Creates and reads a run's store: a directory, or a prefix in a bucket.

run.toml             resolved settings
.gitignore           keeps the run and its secrets out of the user's repository
options.json         the options of its first start (syncer/service/first_options.py)
commands             digests of the commands that have started it (launcher/repeated_command.py)
layout.json          the tensors of the model: names, shapes, dtypes; and a hash of their cut into fragments and shards
tape/                every decision (storage/tape/files.py)
terms/               which syncer holds the run (storage/directory/terms.py)
checkpoints/         parameters and momentum at some instants (storage/checkpoints/files.py)
contributions/       merged contributions, if they are kept (storage/logs/kept_contributions.py)
model/               the final model (storage/models/final_model.py)
"""

import codecs
import contextlib
import os
import stat
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec
import tomli_w

from atoll.common.files.atomic_files import (
    create_exclusively,
    is_vacant,
    remove_temporary_files,
    remove_tree,
    sync_directory,
    write_atomic,
)
from atoll.common.files.bucket import Location, has_folder, is_present, local_folder, make_folder
from atoll.common.files.json_files import decode_json
from atoll.common.files.store_errors import naming, remedy_for
from atoll.errors import AtollError, RunError
from atoll.protocol.config import SHARDS_MAX
from atoll.protocol.ticket import TICKET_FILE
from atoll.storage.directory.terms import TERMS_FOLDER, Term, beating, newest_number, release, take_term
from atoll.tensors.layout import Layout, TensorSpec, make_layout
from atoll.tensors.shard_parts import hash_of_cut

Value = str | int | float | bool | tuple[str, ...]
SETTINGS_BYTES_MAX = 1024 * 1024
LAYOUT_BYTES_MAX = 256 * 1024 * 1024
LAYOUT_SCHEMA = 1
SETTINGS_FILE = "run.toml"
OPTIONS_FILE = "options.json"
COMMANDS_FILE = "commands"
GITIGNORE_FILE = ".gitignore"
FORK_MARKER = "unfinished-fork"
"""Exists while `atoll fork` writes this run, and if that was interrupted."""
SITES_FOLDER = "sites"
KEY_FILE = "key.pem"
"""Key of the syncer's certificate. Only its owner can read it."""
EXPIRED_TICKET_FILE = "ticket.expired"
"""The ticket of a finished run, with a digest in place of its token."""
TAPE_FOLDER = "tape"
SUMMARY_FILE = "summary.json"
CONTRIBUTIONS_FOLDER = "contributions"
EVALUATED_FOLDER = "evaluated"
"""A copy of the model while `--eval` runs."""
CHECKPOINTS_FOLDER = "checkpoints"
MODEL_FOLDER = "model"
RUN_FILES = (
    "layout.json", TAPE_FOLDER, "listening.json", "processes.json", TICKET_FILE, EXPIRED_TICKET_FILE, KEY_FILE,
    "request.json", "paused", "review", "evals.jsonl", CONTRIBUTIONS_FOLDER, TERMS_FOLDER, "steps", "logs",
    MODEL_FOLDER, SUMMARY_FILE, EVALUATED_FOLDER, SITES_FOLDER, CHECKPOINTS_FOLDER, COMMANDS_FILE, OPTIONS_FILE,
    GITIGNORE_FILE, SETTINGS_FILE,
)  # fmt: skip
"""Everything that a run creates in its directory, in the order in which `remove_run` removes it."""


class LayoutFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of layout.json. New fields must have defaults."""

    schema: int = LAYOUT_SCHEMA
    fingerprint: str
    fragments: int
    tensors: tuple[TensorSpec, ...]
    extra: str = ""
    shards: Annotated[int, msgspec.Meta(ge=1, le=SHARDS_MAX)] = 1
    cut: str | None = None
    """The result of `hash_of_cut`."""


@dataclass(frozen=True, slots=True)
class RunDir:
    """The open directory of one run."""

    path: Location
    run_id: str

    @property
    def tape(self) -> Location:
        return self.path / TAPE_FOLDER

    @property
    def contributions(self) -> Location:
        return self.path / CONTRIBUTIONS_FOLDER

    @property
    def model(self) -> Location:
        return self.path / MODEL_FOLDER

    @property
    def settings_file(self) -> Location:
        return self.path / SETTINGS_FILE

    def write_settings(self, settings: Mapping[str, Value]) -> None:
        """Write run.toml; its `run_id` must match."""
        if settings.get("run_id") != self.run_id:
            raise RunError(
                f"settings of run {settings.get('run_id')!r} do not belong in {self.path} of {self.run_id!r}"
            )
        write_atomic(self.settings_file, toml_bytes(settings))

    def write_layout(self, layout: Layout, shards: int) -> None:
        """Write layout.json, the only record of names and shapes: checkpoints hold flat fragments."""
        file = LayoutFile(
            fingerprint=layout.fingerprint,
            fragments=len(layout.fragments),
            tensors=layout.tensors(),
            extra=layout.extra,
            shards=shards,
            cut=hash_of_cut(layout, shards),
        )
        write_atomic(layout_file(self.path), msgspec.json.encode(file) + b"\n")

    def take_term(self, after: int | None = None, *, is_command: bool = False) -> Term:
        """Take the next term.

        Args:
            after: The term to succeed; by default, the newest.
            is_command: Whether the holder only changes the run, and does not serve it.

        Raises:
            FencedError: Another process was faster.
        """
        if after is None:
            after = newest_number(self.path)
        # If the folder of terms has lost its files, the names of the tape's files still show which terms were used.
        if after == 0 and newest_number(self.path) == 0 and has_folder(self.tape):
            prefixes = [path.name[:10] for path in self.tape.iterdir() if path.name.endswith(".jsonl")]
            after = max((int(prefix) for prefix in prefixes if prefix.isdigit()), default=0)
        return take_term(self.path, after + 1, is_command=is_command)

    @contextlib.contextmanager
    def holding_term(self, after: int) -> Iterator[Term]:
        """Hold the term after this one during a change to the run, so that no syncer starts. Raises FencedError."""
        term = self.take_term(after, is_command=True)
        try:
            with beating(self.path, term):
                yield term
        finally:
            with contextlib.suppress(OSError):  # The term then ends by its silence.
                release(self.path, term)


def open_rundir(path: Location, run_id: str) -> RunDir:
    """Create `path` for this run, or open it again.

    Raises RunError if it holds another run or other files, or if another process claimed it first.
    """
    try:
        make_folder(path, parents=True)
        owner = owner_of(path)
        if owner is not None and owner != run_id:
            raise RunError(f"directory {path} holds run {owner!r}, not {run_id!r}; choose another directory")
        if owner is None:
            _claim(path, {"run_id": run_id})
        for name in (CHECKPOINTS_FOLDER, CONTRIBUTIONS_FOLDER, TERMS_FOLDER):
            make_folder(path / name)
        create_local_folder(path)
        for folder in (path, path / TERMS_FOLDER, path / MODEL_FOLDER):
            remove_temporary_files(local_folder(folder))
        sync_directory(path)
    except OSError as error:
        raise RunError(f"directory {path} cannot be used: {error}; {remedy_for(error, 'choose another')}") from error
    return RunDir(path, run_id)


def create_local_folder(path: Location) -> None:
    """Create the run's folder on this machine, and make git ignore all of it. Raises OSError."""
    folder = local_folder(path)
    make_folder(folder, parents=True)
    if not is_present(folder / GITIGNORE_FILE):
        write_atomic(folder / GITIGNORE_FILE, b"*\n")


def keeps_contributions(path: Location) -> bool:
    """Return whether the run in `path` has kept contributions so far. In most runs, their folder is empty."""
    folder = path / CONTRIBUTIONS_FOLDER
    return has_folder(folder) and any(folder.iterdir())


def _claim(path: Location, settings: Mapping[str, Value]) -> None:
    """Claim an empty directory by creating run.toml, which only one process can do."""
    if not is_vacant(path):
        owner = owner_of(path)  # another run may have started here since the first check
        holds = "is not empty and holds no run" if owner is None else f"holds run {owner!r}"
        raise RunError(f"directory {path} {holds}; choose another directory")
    if not create_exclusively(path / SETTINGS_FILE, toml_bytes(settings)):
        raise RunError(f"another run just started in directory {path}; choose another directory")


def remove_run(path: Location, *, keep: bool) -> None:
    """Remove the files of a run that failed to start. Only the process that created the run may call this.

    run.toml is removed last, so that no other run can start here too early. Files that Atoll did not create stay.

    Args:
        path: The run's directory.
        keep: Leave the directory itself, even if it is empty.
    """
    if not has_folder(path):
        return
    remove_temporary_files(local_folder(path), age_s=0.0)
    for name in RUN_FILES:
        file_or_folder = path / name
        remove_tree(file_or_folder)
        with contextlib.suppress(OSError):
            file_or_folder.unlink(missing_ok=True)
    if not keep:
        with contextlib.suppress(OSError):
            path.rmdir()


def is_gone(path: Path, inode: int) -> bool:
    """Return whether the directory with this inode was removed or moved away."""
    try:
        return path.stat().st_ino != inode
    except FileNotFoundError, NotADirectoryError:
        return True
    except OSError:
        return False  # the file system does not respond


def gone_text(path: Location) -> str:
    """Return the error text for a missing run directory."""
    return f"the run directory {path} was removed or moved: nothing can be merged or written"


def check_file(file: Location, bytes_max: int) -> None:
    """Raise RunError if the file is a pipe, a device, or huge, because reading it might never end."""
    stored = file.stat()
    if isinstance(stored, os.stat_result) and not stat.S_ISREG(stored.st_mode):
        raise RunError(f"{file} is not a regular file; give the directory of a run")
    if stored.st_size > bytes_max:
        raise RunError(f"{file} has {stored.st_size} bytes; the limit is {bytes_max}, so restore it")


def read_whole(file: Location, bytes_max: int) -> bytes:
    """Return a file's content. Raises OSError, or RunError if `check_file` refuses it."""
    with naming(file):
        check_file(file, bytes_max)
        return file.read_bytes()


def check_version(path: Location) -> None:
    """Raise RunError if `path` holds a run from a version before 0.9."""
    file = path / SETTINGS_FILE
    with contextlib.suppress(OSError, ValueError):
        check_file(file, SETTINGS_BYTES_MAX)
        _refuse_old_run(read_toml(file), path)


def _refuse_old_run(settings: Mapping[str, Value], path: Location) -> None:
    """Raise RunError for a run from before Atoll 0.9."""
    # Every version writes `stale_max` when the first learner joins. Until then, the version cannot be told.
    is_complete = "stale_max" in settings
    is_readable = "declared_tokens" in settings or "adopt" in settings  # 0.9 added the first, and 0.10 the second.
    if not is_complete or is_readable:
        return
    if isinstance(path, Path):
        remedy = f"continue with another `--run` and `--init {path / MODEL_FOLDER}`"
    else:
        remedy = f"download {path}/model and continue with another `--run` and `--init model`"
    raise RunError(
        f"run {path} is from Atoll 0.8 or older, which this version cannot read. If it is paused or over, {remedy}; "
        f"otherwise get its newest model with the old `atoll export {path} --to DIR` (before 0.5: `atoll pull`)"
    )


def check_no_unfinished_fork(path: Location) -> None:
    """Raise RunError if a store holds the remains of a fork instead of a run."""
    if is_present(path / FORK_MARKER) and not is_present(path / SETTINGS_FILE):
        raise RunError(f"the fork in {path} is unfinished; wait for its `atoll fork`, or repeat that command")


def read_settings(path: Location) -> dict[str, Value]:
    """Read run.toml of the run in `path`. Raises RunError if it is missing, damaged or of an older version."""
    file = path / SETTINGS_FILE
    try:
        check_file(file, SETTINGS_BYTES_MAX)
        settings = read_toml(file)
    except FileNotFoundError as error:
        check_no_unfinished_fork(path)
        if not is_present(path):
            raise RunError(f"directory '{path}' does not exist; give the directory of a run") from error
        raise RunError(
            f"directory {path} holds no run: run.toml is missing; give the directory that was passed to `--run` "
            "where the run began. At another site, set ATOLL_JOIN, and give no directory"
        ) from error
    except (OSError, ValueError) as error:
        raise _unreadable(file, error) from error
    _refuse_old_run(settings, path)
    return settings


def _unreadable(file: Location, error: Exception) -> RunError:
    reason = " ".join(str(error).split())
    return RunError(f"{file} cannot be read: {reason}; {remedy_for(error, 'fix it, or restore it')}")


def layout_file(path: Location) -> Location:
    """Return the path of layout.json of the run in `path`."""
    return path / "layout.json"


def read_layout(path: Location) -> Layout | None:
    """Read the layout of the run in `path`; None before the first learner joined. Raises RunError if it is damaged."""
    file = layout_file(path)
    try:
        stored = decode_json(read_whole(file, LAYOUT_BYTES_MAX), LayoutFile)
        layout = make_layout(stored.tensors, stored.fragments, stored.extra)
    except FileNotFoundError:
        return None
    except RunError:
        raise
    except (OSError, msgspec.DecodeError, AtollError) as error:
        raise _unreadable(file, error) from error
    if layout.fingerprint != stored.fingerprint:
        raise RunError(f"{file} is damaged: its fingerprint does not match its tensors")
    if stored.cut is not None and stored.cut != hash_of_cut(layout, stored.shards):
        raise RunError(
            f"this version of Atoll cuts the model of run {path} into other fragments or shards, so it would misread "
            "the checkpoints; install the version that wrote them"
        )
    return layout


def read_model_settings(path: Location) -> str:
    """Return the model settings with which the run in `path` began, without cutting its model. Raises RunError."""
    file = layout_file(path)
    try:
        return decode_json(read_whole(file, LAYOUT_BYTES_MAX), LayoutFile).extra
    except (OSError, msgspec.DecodeError) as error:
        raise _unreadable(file, error) from error


def owner_of(path: Location) -> str | None:
    """Return the run id of the run in `path`, or None without one."""
    if not is_present(path / SETTINGS_FILE):
        return None
    run_id = read_settings(path).get("run_id")
    if not isinstance(run_id, str):
        raise RunError(f"{path / SETTINGS_FILE} has no run_id; choose another directory")
    return run_id


def toml_bytes(values: Mapping[str, Value]) -> bytes:
    """Encode as TOML. File names keep their bytes, whatever their encoding."""
    return os.fsencode(tomli_w.dumps(values))


def read_toml(file: Location) -> dict[str, Any]:
    """Read a TOML file. Raises OSError or ValueError."""
    with naming(file):
        data = file.read_bytes()
    text = os.fsdecode(data.removeprefix(codecs.BOM_UTF8))
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except tomllib.TOMLDecodeError:
        raise
    except ValueError:  # Python's own advice would be to raise its limit.
        raise ValueError("a number has too many digits") from None
