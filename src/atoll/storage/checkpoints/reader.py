"""Reads whole fragments from checkpoints, and keeps a copy of the best one.

The tape names all checkpoints except the best, which the evaluation keeps by itself: `checkpoints/best.json` describes
it, and its files are hard links where that is possible.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import zlib
from collections.abc import Callable, Iterator
from dataclasses import replace

import msgspec
import numpy as np

from atoll.common.atomic_files import link_or_copy, remove_tree, sync_directory, write_atomic
from atoll.common.bucket import Location
from atoll.errors import DamagedError
from atoll.protocol.config import RunConfig
from atoll.storage.checkpoints.files import file_of, read_tensors
from atoll.storage.directory.run_directory import CHECKPOINTS_FOLDER
from atoll.storage.models.final_model import FinalFragment, export_model
from atoll.storage.tape.records import BEST, Checkpoint
from atoll.tensors.codec import decode_fragment, encode_fragment
from atoll.tensors.hashing import payload_identity
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import Grid
from atoll.tensors.shard_parts import pieces_of

BEST_MANIFEST = "best.json"
MANIFEST_BYTES_MAX = 64 * 1024 * 1024


class CheckpointReader:
    """Joins the files of all shards. Methods raise DamagedError, or OSError if the store fails."""

    def __init__(self, run: Location, config: RunConfig, layout: Layout) -> None:
        self._run = run
        self._config = config
        self._layout = layout
        self._pieces = pieces_of(layout, config.shards)

    def values(self, checkpoint: Checkpoint, fragment: int, *, published: bool) -> np.ndarray:
        """Return the parameters of a fragment, or the values that learners hold before rounding. fp32 [size]."""
        whole = np.empty(self._layout.fragments[fragment].size, dtype=np.float32)
        for shard, part in self._pieces[fragment]:
            path = file_of(self._run, checkpoint.name, fragment, shard)
            values, _, update = read_tensors(path, checkpoint.hashes[shard][fragment], part.size)
            if update is not None and (published or values is None):
                values = decode_fragment(update, part, part.payload_of(len(update), self._config.payload))
            if values is None or len(values) != part.size:
                raise DamagedError(f"{path} does not fit the run's layout")
            at = 0
            for start, stop in part.values:
                whole[start:stop] = values[at : at + stop - start]
                at += stop - start
        return whole

    def update(self, checkpoint: Checkpoint, fragment: int, *, exact: bool) -> memoryview:
        """Return the payload that learners receive."""
        values = self.values(checkpoint, fragment, published=True)
        return encode_fragment(values, self._layout.fragments[fragment], "fp32" if exact else self._config.payload).data

    def for_training(self, checkpoint: Checkpoint) -> Checkpoint:
        """Check all files, and return the checkpoint with updates in the run's payload format instead of fp32."""
        rows = []
        for row, fragment in zip(checkpoint.fragments, self._layout.fragments, strict=True):
            update = self.update(checkpoint, fragment.index, exact=False)
            cuts = Grid(fragment, self._config.payload).cuts
            rows.append(row._replace(update_hash=payload_identity(update, cuts), exact=False))
        return replace(checkpoint, fragments=tuple(rows))

    def export(self, checkpoint: Checkpoint, fence: Callable[[], None] = lambda: None) -> Location:
        """Write model/ and return the path of the model. fence: raises if the old file must not be replaced."""

        def finals() -> Iterator[FinalFragment]:
            for row, fragment in zip(checkpoint.fragments, self._layout.fragments, strict=True):
                theta = self.values(checkpoint, fragment.index, published=False)
                cuts = Grid(fragment, "fp32").cuts
                yield FinalFragment(row.version, theta, payload_identity(theta.data.cast("B"), cuts))
            fence()

        return export_model(self._run / "model", self._config.run_id, self._layout, finals())


def copy_checkpoint(run: Location, checkpoint: Checkpoint, name: str) -> Checkpoint:
    """Give the files of a checkpoint a second name. Raises OSError."""
    for shard, hashes in enumerate(checkpoint.hashes):
        for fragment in (index for index, found in enumerate(hashes) if found):
            link_or_copy(file_of(run, checkpoint.name, fragment, shard), file_of(run, name, fragment, shard))
    sync_directory(run / CHECKPOINTS_FOLDER / name)
    sync_directory(run / CHECKPOINTS_FOLDER)
    return replace(checkpoint, name=name)


def read_best(run: Location) -> Checkpoint | None:
    """Return the checkpoint with the lowest `--eval` loss; None without one, or if its manifest is damaged."""
    try:
        with (run / CHECKPOINTS_FOLDER / BEST_MANIFEST).open("rb") as file:
            return msgspec.json.decode(file.read(MANIFEST_BYTES_MAX), type=Checkpoint)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return None


@contextlib.contextmanager
def candidate(run: Location, checkpoint: Checkpoint) -> Iterator[Checkpoint]:
    """Yield a copy that the syncer does not prune. It is removed after the block, unless `keep_best` was called."""
    own = f"{BEST}-{zlib.crc32(socket.gethostname().encode()):08x}"
    before = read_best(run)
    try:
        yield replace(copy_checkpoint(run, checkpoint, own + secrets.token_hex(4)), kind=BEST)
    finally:
        best = read_best(run)
        for folder in (run / CHECKPOINTS_FOLDER).glob(f"{BEST}-*"):
            # Other machines may be evaluating their own copies.
            is_ours = folder.name.startswith(own) or (before is not None and folder.name == before.name)
            if is_ours and (best is None or folder.name != best.name):
                remove_tree(folder)


def keep_best(run: Location, checkpoint: Checkpoint) -> None:
    """Make a `candidate` the best checkpoint. Raises OSError."""
    write_atomic(run / CHECKPOINTS_FOLDER / BEST_MANIFEST, msgspec.json.encode(checkpoint))


def remove_best(run: Location) -> None:
    """Delete the best checkpoint, if there is one. Raises OSError."""
    best = read_best(run)
    (run / CHECKPOINTS_FOLDER / BEST_MANIFEST).unlink(missing_ok=True)
    for folder in (run / CHECKPOINTS_FOLDER).glob(f"{BEST}-*"):
        if best is not None and folder.name == best.name:
            remove_tree(folder)
