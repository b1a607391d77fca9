"""Copies a run while it is in progress.

Does not stop the run and takes no lock. A staged file is overwritten only after its fragment has been merged again,
about one round of slots later. Files that change during the copy are copied again, which is little work after the
first pass. The copy appears complete or not at all.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path

from atoll.common.atomic_files import is_vacant, sync_directory
from atoll.errors import NothingMergedError, OvertakenError, RunError
from atoll.protocol.config import RunConfig
from atoll.protocol.ticket import TICKET_FILE
from atoll.storage.records import CommittedFragment, StagedFile, TapeFile
from atoll.storage.run_directory import (
    KEY_FILE,
    SITES_FOLDER,
    STAGED_FOLDER,
    TAPE_FOLDER,
    TERMS_FOLDER,
    read_layout,
    read_settings,
)
from atoll.storage.staged_fragments import StagedFragments
from atoll.storage.tape import check_schema, past_of, tape_files
from atoll.tensors.layout import Layout

TRIES = 8
SETTINGS = ("run.toml", "layout.json", "evals.jsonl", KEY_FILE, TICKET_FILE)


def backup_run(run_dir: Path, to: Path) -> tuple[CommittedFragment, ...]:
    """Copy the run to `to`, an empty or missing directory, and return the committed fragments in the copy.

    Raises NothingMergedError before version 0, OvertakenError if merges outpace the copy, and RunError if the run has
    ended or is damaged, or if `to` cannot be written.
    """
    layout = _check(run_dir, to)
    try:
        to.parent.mkdir(parents=True, exist_ok=True)
        aside = Path(tempfile.mkdtemp(dir=to.parent, prefix=f".{to.name}."))
        try:
            rows = _copy(run_dir, aside, layout)
            aside.chmod(0o755)
            aside.rename(to)
            sync_directory(to.parent)
        except BaseException:
            shutil.rmtree(aside, ignore_errors=True)
            raise
    except OSError as error:
        raise RunError(f"the copy {to} cannot be written: {error.strerror}; give another directory") from error
    return rows


def _check(run_dir: Path, to: Path) -> Layout:
    """Return the run's layout; raise RunError if there is nothing to copy or `to` is not empty."""
    check_schema(run_dir)
    read_settings(run_dir)
    tape_files(run_dir / TAPE_FOLDER)  # this refuses a run of another version
    if to.exists() and not (to.is_dir() and is_vacant(to)):
        raise RunError(f"{to} is not empty; give each copy a new directory")
    layout = read_layout(run_dir)
    if layout is None:
        raise NothingMergedError(f"nothing is merged yet in {run_dir}: no learner has joined; try again later")
    return layout


def _copy(run_dir: Path, to: Path, layout: Layout) -> tuple[CommittedFragment, ...]:
    """Copy everything that the tape names at one instant, and sync it to disk."""
    folder = to / STAGED_FOLDER
    folder.mkdir()
    copied: dict[int, tuple[StagedFile, ...]] = {}
    files = StagedFragments(folder, layout, RunConfig.from_dict(read_settings(run_dir)).shards)
    for _ in range(TRIES):
        past = past_of(run_dir / TAPE_FOLDER, 0)
        if past.standing.record().phase == "over":
            raise RunError(f"run {run_dir} is over and no longer changes; copy its directory")
        rows = past.standing.committed.rows()
        if not rows:
            raise NothingMergedError(f"nothing is merged yet in {run_dir}: it has no version 0; try again later")
        # Fragments committed longest ago are the next to be overwritten.
        for row in sorted(rows, key=lambda row: row.slot):
            if copied.get(row.fragment) != row.staged and _copy_fragment(run_dir, files, row):
                copied[row.fragment] = row.staged
        if all(copied.get(row.fragment) == row.staged for row in rows):
            _remove_others(folder, rows)
            _copy_tape(run_dir / TAPE_FOLDER, to / TAPE_FOLDER, past.files)
            _copy_files(run_dir / TERMS_FOLDER, to / TERMS_FOLDER, os.listdir(run_dir / TERMS_FOLDER))
            if sites := [path.name for path in (run_dir / SITES_FOLDER).glob("*.json")]:
                _copy_files(run_dir / SITES_FOLDER, to / SITES_FOLDER, sites)
            _copy_files(run_dir, to, [name for name in SETTINGS if (run_dir / name).exists()])
            return rows
    raise OvertakenError(f"{run_dir} merges faster than it can be copied; choose a directory on a faster disk")


def _copy_fragment(run_dir: Path, files: StagedFragments, row: CommittedFragment) -> bool:
    """Copy the files of a fragment; return False if they were overwritten meanwhile."""
    error: Exception | None = None
    try:
        for staged in row.staged:
            to = files.folder / staged.name
            to.parent.mkdir(exist_ok=True)
            _copy_file(run_dir / STAGED_FOLDER / staged.name, to)
    except FileNotFoundError as missing:
        error = missing
    if error is not None or files.fault(row.fragment, row.staged) is not None:
        now = past_of(run_dir / TAPE_FOLDER, 0).standing.committed.row(row.fragment)
        if now is not None and now.version != row.version:
            return False
        names = ", ".join(staged.name for staged in row.staged)
        raise RunError(f"{run_dir / STAGED_FOLDER} has a damaged file ({names}): nothing was copied") from error
    return True


def _remove_others(folder: Path, rows: Iterable[CommittedFragment]) -> None:
    """Remove files that earlier passes copied and the final tape does not name."""
    named = {staged.name for row in rows for staged in row.staged}
    for path in folder.rglob("*.safetensors"):
        if str(path.relative_to(folder)) not in named:
            path.unlink()
    for each in {folder, *((folder / name).parent for name in named)}:
        sync_directory(each)


def _copy_tape(source: Path, to: Path, files: Iterable[TapeFile]) -> None:
    """Copy the valid part of each tape file."""
    to.mkdir()
    for file in files:
        _copy_file(source / file.name, to / file.name, file.size_bytes)
    sync_directory(to)


def _copy_files(source: Path, to: Path, names: Iterable[str]) -> None:
    to.mkdir(exist_ok=True)
    for name in names:
        _copy_file(source / name, to / name)
    sync_directory(to)


def _copy_file(source: Path, to: Path, size_bytes: int | None = None) -> None:
    """Copy a file and sync it, truncated to `size_bytes` if given."""
    with source.open("rb") as reader, to.open("wb") as writer:
        os.fchmod(writer.fileno(), os.fstat(reader.fileno()).st_mode)  # a key stays private
        shutil.copyfileobj(reader, writer, 1 << 20)
        if size_bytes is not None:
            writer.truncate(size_bytes)
        writer.flush()
        os.fsync(writer.fileno())
