"""Reads the merged model during a run.

The model is that of the newest checkpoint. Reading takes no lock and writes nothing.

The values are those that learners receive: encoded as on the wire (often bf16), decoded, and converted to the model's
dtype. A model read here and one downloaded from the syncer therefore have the same bits and the same hash.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, TypeVar

from safetensors import SafetensorError

from atoll.common.bucket import Location
from atoll.common.limits import COUNT_MAX
from atoll.errors import ConfigError, DamagedError, NothingMergedError, OvertakenError, RunError
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Version
from atoll.storage.checkpoints.reader import CheckpointReader
from atoll.storage.directory.run_directory import TAPE_FOLDER, layout_file, read_layout, read_settings
from atoll.storage.models.model_writer import writing_model
from atoll.storage.models.weight_files import open_weights
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.files import Past, TapeReader, is_written, past_of
from atoll.storage.tape.records import Checkpoint
from atoll.tensors.codec import decode_fragment
from atoll.tensors.hashing import payload_identity, whole_hash
from atoll.tensors.layout import Fragment, Layout
from atoll.tensors.ranges import Grid

FILE_PREFIX = "model-"
FILE_SUFFIX = ".safetensors"
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class MergedModel:
    """The merged model after one slot. Its values stay on disk until `write_merged` reads them."""

    run_id: str
    slot: int
    """Newest slot that is part of the model; 0 means version 0, before any merge."""
    versions: tuple[Version, ...]
    """Version of each fragment."""
    layout: Layout
    payload: str
    """bf16 | fp32, the run's format. The last updates of a run are always fp32."""
    read_payload: Callable[[int], memoryview]
    """Reads one fragment, as on the wire. Raises DamagedError or OSError."""
    damage: tuple[str, ...] = ()
    """Why a newer model could not be read."""


class Written(NamedTuple):
    """A merged model on disk."""

    path: Path
    """Its file or folder."""
    hash: str
    """Hash of all payload hashes in fragment order: equal for equal published bits."""


# ------------------------------------------------------------------------------------------------ reading a run


class MergedReader:
    """Reads the merged model of one run, repeatedly. Only `export` writes to its store.

    Methods raise NothingMergedError before version 0.
    """

    def __init__(self, run_dir: Location) -> None:
        self._path = run_dir
        self._tape = TapeReader(run_dir / TAPE_FOLDER, first=-1)
        self._committed = Committed()
        self._tape_damage: tuple[str, ...] = ()
        self.run_id = str(read_settings(run_dir).get("run_id"))

    @property
    def over(self) -> bool:
        """Whether the run or its syncer has ended, so that nothing newer will come."""
        return not is_written(self._path / TAPE_FOLDER)

    @property
    def ended(self) -> bool:
        """Whether the run has ended for good, rather than paused."""
        return self.over and self._past().standing.record().phase == "over"

    def _past(self) -> Past:
        return past_of(self._path / TAPE_FOLDER, COUNT_MAX, until_damage=True)

    def checkpoints(self) -> list[Checkpoint]:
        """Return the checkpoints that lead to the run's model, oldest first, according to the tape as it is now."""
        try:
            for entry in self._tape.entries():
                if entry.record is not None:
                    self._committed.feed(entry.record)
        except DamagedError as error:
            self._committed = self._past().standing.committed
            self._tape_damage = (f"{error.damage}; later lines are ignored",)
        if not (found := self._committed.ancestors()):
            raise NothingMergedError(f"nothing is merged yet in {self._path}: it has no model; try again later")
        return found

    def versions(self) -> tuple[Version, ...]:
        """Return the versions that `read` would return now, without reading any tensor."""
        return tuple(row.version for row in self.checkpoints()[-1].fragments)

    def read(self, use: Callable[[MergedModel], T]) -> T:
        """Pass the model of the newest intact checkpoint to `use`, and return the result.

        Damage shows only while `use` reads the values. It is then called again, with the checkpoint before.
        Raises OvertakenError if the syncer has removed the checkpoint meanwhile, and RunError if all are damaged.
        """
        damage = list[str]()
        for checkpoint in reversed(self.checkpoints()):
            try:
                return use(replace(self.model_at(checkpoint), damage=(*self._tape_damage, *damage)))
            except DamagedError as error:
                if checkpoint not in self.checkpoints():
                    raise OvertakenError(
                        f"a checkpoint of {self._path} was replaced while it was read; try again"
                    ) from None
                damage.append(f"the checkpoint of slot {checkpoint.slot} is skipped: {error.damage}")
        raise RunError(f"the run in {self._path} has no intact checkpoint; {damage[0]}")

    def model_at(self, checkpoint: Checkpoint) -> MergedModel:
        """Return the model of a checkpoint. Raises RunError if the run's settings are damaged."""
        layout, config = self._model_of(checkpoint)
        reader = CheckpointReader(self._path, config, layout)
        rows = checkpoint.fragments
        return MergedModel(
            run_id=self.run_id,
            slot=checkpoint.slot,  # after a rollback, the rows have the slots of the discarded model
            versions=tuple(row.version for row in rows),
            layout=layout,
            payload=config.payload,
            read_payload=lambda index: reader.update(checkpoint, index, exact=rows[index].exact),
        )

    def export(self) -> None:
        """Write the run's model/ from its newest checkpoint. Raises DamagedError, RunError or OSError."""
        newest = self.checkpoints()[-1]
        layout, config = self._model_of(newest)
        CheckpointReader(self._path, config, layout).export(newest)

    def _model_of(self, checkpoint: Checkpoint) -> tuple[Layout, RunConfig]:
        layout = read_layout(self._path)
        if layout is None or len(layout.fragments) != len(checkpoint.fragments):
            raise RunError(f"{layout_file(self._path)} is missing, or belongs to another run; restore it from a copy")
        try:
            return layout, RunConfig.from_dict(read_settings(self._path))
        except ConfigError as error:
            raise RunError(f"{self._path / 'run.toml'} is damaged: {error}; restore it from a copy") from error


# ------------------------------------------------------------------------------------------------ writing a file


def merged_name(slot: int) -> str:
    """Return the name of a slot's model, without a suffix."""
    return f"{FILE_PREFIX}{slot:08d}"


def unused_name(directory: Path, model: MergedModel) -> str:
    """Return a name under which a model replaces no other one. A recovery can give a slot older values."""
    name = merged_name(model.slot)
    number = 1
    while any(_holds_another_model(directory / f"{name}{suffix}", model) for suffix in (FILE_SUFFIX, "")):
        number += 1
        name = f"{merged_name(model.slot)}_{number}"
    return name


def _holds_another_model(path: Path, model: MergedModel) -> bool:
    if not path.exists():
        return False
    try:
        with open_weights(path) as weights:
            metadata = weights.metadata
    except (OSError, SafetensorError):
        return (path / "config.json").exists()  # Unless `--like` has written it, it is damaged or incomplete.
    if "versions" not in metadata:
        return True
    saved_versions = [Version(*version) for version in json.loads(metadata["versions"])]
    return not _only_adds_merges(saved_versions, model.versions) and metadata.get("hash") != hash_of(model)


def _only_adds_merges(saved: Sequence[Version], new: Sequence[Version]) -> bool:
    """Whether the new model is the saved one, completed by late merges of earlier slots."""
    return all(old.term == now.term and old.n <= now.n for old, now in zip(saved, new, strict=False))


def write_merged(directory: Path, model: MergedModel) -> Written:
    """Write `model-<slot>.safetensors`, or the folder `model-<slot>`, holding one fragment at a time."""
    layout = model.layout
    hashes = []
    metadata = {
        "run_id": model.run_id,
        "slot": str(model.slot),
        "versions": json.dumps(model.versions),
        "aliases": json.dumps({spec.name: spec.aliases for spec in layout.tensors() if spec.aliases}),
    }
    file = directory / f"{unused_name(directory, model)}{FILE_SUFFIX}"
    with writing_model(file, layout, metadata, fp32=False) as writer:
        for fragment in layout.fragments:
            data = model.read_payload(fragment.index)
            hashes.append(_identity(data, fragment, model.payload))
            writer.write(fragment, decode_fragment(data, fragment, fragment.payload_of(len(data), model.payload)))
        writer.finish(whole_hash(hashes))
    assert isinstance(writer.path, Path)
    return Written(writer.path, whole_hash(hashes))


def hash_of(model: MergedModel) -> str:
    """Return the hash that `write_merged` would return."""
    return whole_hash(_identity(model.read_payload(each.index), each, model.payload) for each in model.layout.fragments)


def _identity(data: memoryview, fragment: Fragment, payload: str) -> str:
    return payload_identity(data, Grid(fragment, fragment.payload_of(len(data), payload)).cuts)


def newest_written(directory: Path) -> tuple[Path, dict[str, str]] | None:
    """Return the newest model that `write_merged` wrote to `directory` and its metadata, or None."""
    for path in sorted(directory.glob(f"{FILE_PREFIX}*"), reverse=True):
        try:
            with open_weights(path) as weights:
                metadata = weights.metadata
        except (OSError, SafetensorError):
            continue
        if metadata.keys() >= {"run_id", "slot", "hash", "versions"}:
            return path, metadata
    return None
