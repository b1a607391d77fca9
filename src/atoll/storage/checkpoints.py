"""Earlier states of a run, to which `atoll rollback` can return (R39).

A checkpoint is a folder `checkpoints/<kind>-<slot>-<checksum>/` with `checkpoint.json` and hard links to the staged
files of one instant of the tape. Nothing is copied: a merge replaces a staged file that has other links instead of
overwriting it. The folder gets its name when it is complete.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from atoll.common.atomic_files import link_or_copy, sync_directory, write_atomic
from atoll.errors import NothingMergedError, OvertakenError, RunError
from atoll.protocol.config import Length, RunConfig
from atoll.storage.data_ledger import DataLedger
from atoll.storage.data_state import DataState
from atoll.storage.records import CommittedFragment, RunState
from atoll.storage.run_directory import CHECKPOINTS_FOLDER, STAGED_FOLDER
from atoll.storage.staged_fragments import StagedFragments
from atoll.tensors.hashing import digest_text

TIMED, BEST, UNDO = KINDS = "timed", "best", "undo"
"""The syncer writes the first kind, the evaluation the second, and a rollback the third."""
MANIFEST = "checkpoint.json"
MANIFEST_BYTES_MAX = 64 * 1024 * 1024
TRIES = 16

State = tuple[tuple[CommittedFragment, ...], RunState]


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """checkpoint.json: everything that goes back in a rollback. New fields must have defaults."""

    time_s: float
    """Unix time, for display only."""
    fragments: tuple[CommittedFragment, ...]
    length: Length
    progress: float
    """Progress toward `length`."""
    epochs: float
    tokens: float
    """Tokens that count toward a budget (R33)."""
    data: DataState
    loss: float | None = None
    """Number of `--eval` for exactly this model."""

    @property
    def slot(self) -> int:
        """Newest slot that is part of the model."""
        return max((row.slot for row in self.fragments), default=0)


class Saved(NamedTuple):
    """A checkpoint on disk."""

    kind: str
    folder: Path
    checkpoint: Checkpoint


def checkpoint_of(config: RunConfig, state: State) -> Checkpoint:
    """Describe a state of the tape. config: the settings with which the run began."""
    rows, standing = state
    length = RunConfig.from_dict(config.to_dict() | dict(standing.changes)).length
    return Checkpoint(
        time_s=time.time(),
        fragments=rows,
        length=length,
        progress=standing.progress,
        epochs=standing.epochs,
        tokens=max(standing.ended_tokens, standing.progress * length.tokens),
        data=DataLedger(standing.data).release(),
    )


@contextlib.contextmanager
def draft(run_dir: Path, kind: str, config: RunConfig, read_state: Callable[[], State]) -> Iterator[Saved]:
    """Yield the newest state as a checkpoint, which is removed after the block unless `keep` was called.

    Args:
        run_dir: Directory of the run, which may be in progress.
        kind: One of KINDS. Only one process may write each kind at a time.
        config: The settings with which the run began.
        read_state: Returns the newest state of the tape.

    Raises:
        NothingMergedError: The run has no version 0.
        OvertakenError: Merges replace the files faster than they can be saved.
        OSError: A file is missing, or the disk is full.
    """
    folder = run_dir / CHECKPOINTS_FOLDER / f".{kind}"
    folder.parent.mkdir(exist_ok=True)
    shutil.rmtree(folder, ignore_errors=True)  # a killed writer may have left this folder
    try:
        yield Saved(kind, folder, checkpoint_of(config, _link_state(run_dir, folder, read_state)))
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _link_state(run_dir: Path, folder: Path, read_state: Callable[[], State]) -> State:
    """Link files until the tape still names all of them, which proves that no merge has begun to overwrite one."""
    linked: dict[int, CommittedFragment] = {}
    for _ in range(TRIES):
        rows, standing = read_state()
        if not rows:
            raise NothingMergedError(f"nothing is merged yet in {run_dir}: it has no version 0; try again later")
        changed = [row for row in rows if row.fragment not in linked or linked[row.fragment].version != row.version]
        if not changed:
            return rows, standing
        for row in changed:
            for file in linked[row.fragment].staged if row.fragment in linked else ():
                (folder / file.name).unlink()
            for file in row.staged:
                link_or_copy(run_dir / STAGED_FOLDER / file.name, folder / file.name)
            linked[row.fragment] = row
    raise OvertakenError(f"{run_dir} merges faster than a checkpoint can be copied; use a disk that has hard links")


def keep(saved: Saved) -> None:
    """Make a draft durable and visible. A best or undo checkpoint replaces the previous one. Raises OSError."""
    manifest, parent = msgspec.json.encode(saved.checkpoint), saved.folder.parent
    for shard_folder in filter(Path.is_dir, saved.folder.iterdir()):
        sync_directory(shard_folder)
    write_atomic(saved.folder / MANIFEST, manifest)
    folder = saved.folder.rename(parent / _name(saved.kind, saved.checkpoint.slot, manifest))
    sync_directory(parent)
    intact = {each.folder for each in read_checkpoints(parent.parent, TIMED)}
    for other in set(parent.glob(f"{saved.kind}-*")) - intact - {folder}:
        shutil.rmtree(other, ignore_errors=True)


def _name(kind: str, slot: int, manifest: bytes) -> str:
    return f"{kind}-{slot:08d}-{digest_text(manifest)[:8]}"


def read_checkpoints(run_dir: Path, *kinds: str) -> list[Saved]:
    """Return the checkpoints of these kinds, oldest first, without those whose checkpoint.json is damaged."""
    found = []
    for kind in kinds:
        for folder in (run_dir / CHECKPOINTS_FOLDER).glob(f"{kind}-*"):
            with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), (folder / MANIFEST).open("rb") as file:
                manifest = file.read(MANIFEST_BYTES_MAX)
                checkpoint = msgspec.json.decode(manifest, type=Checkpoint)
                if folder.name == _name(kind, checkpoint.slot, manifest):
                    found.append(Saved(kind, folder, checkpoint))
    return sorted(found, key=lambda each: (each.checkpoint.slot, each.checkpoint.time_s))


def published_values(files: StagedFragments, row: CommittedFragment) -> np.ndarray:
    """Return the values that learners receive for a fragment. Raises RunError if its files are damaged."""
    values = files.fault(row.fragment, row.staged) or files.published(row.fragment, row.staged)
    if isinstance(values, str):
        raise RunError(f"{values}; choose an intact checkpoint from the list of `atoll rollback RUN`")
    return values
