"""Reads whole fragments from checkpoints, and keeps a copy of the best one.

The tape lists all checkpoints except the best one, which belongs to the evaluation. `checkpoints/best.json` describes
that copy, and its files are hard links where possible.
"""

import contextlib
import secrets
import socket
import zlib
from collections.abc import Callable, Iterator
from dataclasses import replace

import msgspec
import numpy as np

from atoll.common.files.atomic_files import link_or_copy, remove_tree, sync_directory, write_atomic
from atoll.common.files.bucket import Location
from atoll.common.files.json_files import decode_json
from atoll.errors import DamagedError
from atoll.protocol.config import RunConfig
from atoll.storage.checkpoints.files import file_of, read_tensors
from atoll.storage.directory.run_directory import CHECKPOINTS_FOLDER
from atoll.storage.migrations.upgrade import Upgrade
from atoll.storage.models.final_model import FinalFragment, export_model
from atoll.storage.tape.records import Checkpoint, CheckpointKind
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
        """Return a fragment's values in fp32, shape [fragment.size].

        These are the syncer's parameters, or with `published` the values that it has sent to learners.
        """
        whole = np.empty(self._layout.fragments[fragment].size, dtype=np.float32)
        for shard, part in self._pieces[fragment]:
            path = file_of(self._run, checkpoint.name, fragment, shard)
            values, _, update = read_tensors(path, checkpoint.hashes[shard][fragment], part.size)
            if update is not None and (published or values is None):
                values = decode_fragment(update, part, part.payload_of(len(update), self._config.payload))
            if values is None or len(values) != part.size:
                raise DamagedError(f"{path} does not fit the run's layout")
            offset = 0
            for start, stop in part.values:
                count = stop - start
                whole[start:stop] = values[offset : offset + count]
                offset += count
        return whole

    def update(self, checkpoint: Checkpoint, fragment: int, *, exact: bool) -> memoryview:
        """Return the payload that learners receive: in the run's format, or with `exact` in fp32."""
        values = self.values(checkpoint, fragment, published=True)
        payload = "fp32" if exact else self._config.payload
        return encode_fragment(values, self._layout.fragments[fragment], payload).data

    def for_training(self, checkpoint: Checkpoint) -> Checkpoint:
        """Check all files, and return a copy of the checkpoint from which training can continue.

        A run's final updates are in fp32, but training uses the run's payload format, such as bf16. So the hash of each
        update is computed again in that format.
        """
        versions = []
        for saved, fragment in zip(checkpoint.fragments, self._layout.fragments, strict=True):
            update = self.update(checkpoint, fragment.index, exact=False)
            cuts = Grid(fragment, self._config.payload).cuts
            versions.append(saved._replace(update_hash=payload_identity(update, cuts), exact=False))
        return replace(checkpoint, fragments=tuple(versions))

    def export(self, checkpoint: Checkpoint, fence: Callable[[], None] = lambda: None) -> Location:
        """Write the run's model/ folder, and return the path of the model.

        `fence` is called just before the old model is replaced, and prevents that by raising.
        """

        def final_fragments() -> Iterator[FinalFragment]:
            for saved, fragment in zip(checkpoint.fragments, self._layout.fragments, strict=True):
                theta = self.values(checkpoint, fragment.index, published=False)
                cuts = Grid(fragment, "fp32").cuts
                yield FinalFragment(saved.version, theta, payload_identity(theta.data.cast("B"), cuts))
            fence()

        layout = self._layout.with_extra(checkpoint.plan.model_settings).with_constants(checkpoint.constants)
        return export_model(self._run / "model", self._config.run_id, layout, final_fragments())


def copy_checkpoint(run: Location, checkpoint: Checkpoint, name: str, to_run: Location | None = None) -> Checkpoint:
    """Copy a checkpoint to another name or run, by hard links where possible, and return the copy. Raises OSError."""
    to_run = run if to_run is None else to_run
    for shard, hashes in enumerate(checkpoint.hashes):
        for fragment, file_hash in enumerate(hashes):
            if file_hash:  # A shard has no file for a fragment of which it stores nothing.
                link_or_copy(file_of(run, checkpoint.name, fragment, shard), file_of(to_run, name, fragment, shard))
    sync_directory(to_run / CHECKPOINTS_FOLDER / name)
    sync_directory(to_run / CHECKPOINTS_FOLDER)
    return replace(checkpoint, name=name)


def read_best(run: Location) -> Checkpoint | None:
    """Return the checkpoint with the lowest `--eval` loss; None without one, or if its manifest is damaged."""
    try:
        with (run / CHECKPOINTS_FOLDER / BEST_MANIFEST).open("rb") as file:
            manifest = Upgrade(run).checkpoint(file.read(MANIFEST_BYTES_MAX))
        return decode_json(manifest, Checkpoint)
    except FileNotFoundError, msgspec.DecodeError:
        return None


@contextlib.contextmanager
def candidate_for_best(run: Location, checkpoint: Checkpoint) -> Iterator[Checkpoint]:
    """Yield a copy of a checkpoint for an evaluation. Unlike the original, the syncer never prunes it.

    The copy is removed after the block. If `keep_best` was called with it, the previous best is removed instead.
    """
    host_hash = zlib.crc32(socket.gethostname().encode())
    own_prefix = f"{CheckpointKind.BEST}-{host_hash:08x}"
    previous_best = _best_name(run)
    try:
        copy = copy_checkpoint(run, checkpoint, own_prefix + secrets.token_hex(4))
        yield replace(copy, kind=CheckpointKind.BEST)
    finally:
        best = _best_name(run)
        for folder in (run / CHECKPOINTS_FOLDER).glob(f"{CheckpointKind.BEST}-*"):
            # Other machines may be evaluating their own copies, so those stay.
            may_remove = folder.name.startswith(own_prefix) or folder.name == previous_best
            if may_remove and folder.name != best:
                remove_tree(folder)


def _best_name(run: Location) -> str | None:
    best = read_best(run)
    return None if best is None else best.name


def keep_best(run: Location, checkpoint: Checkpoint) -> None:
    """Make a `candidate_for_best` the best checkpoint. Raises OSError."""
    write_atomic(run / CHECKPOINTS_FOLDER / BEST_MANIFEST, msgspec.json.encode(checkpoint))


def remove_best(run: Location) -> None:
    """Delete the best checkpoint, if there is one. Raises OSError."""
    best = _best_name(run)
    (run / CHECKPOINTS_FOLDER / BEST_MANIFEST).unlink(missing_ok=True)
    for folder in (run / CHECKPOINTS_FOLDER).glob(f"{CheckpointKind.BEST}-*"):
        if folder.name == best:
            remove_tree(folder)
