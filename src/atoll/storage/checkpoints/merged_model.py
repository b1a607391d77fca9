"""Reads the merged model during a run.

The model comes from the newest checkpoint. Reading takes no lock and writes nothing.

The values are those that learners receive: encoded as on the wire (often bf16), decoded, and converted to the model's
dtype. A model read here and one downloaded from the syncer therefore have the same bits and the same hash.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from safetensors import SafetensorError

from atoll.common.files.bucket import Location, is_present
from atoll.common.files.store_errors import is_temporary
from atoll.errors import ConfigError, DamagedError, NothingMergedError, OvertakenError, RunError
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Version
from atoll.storage.checkpoints.reader import CheckpointReader
from atoll.storage.directory.run_directory import TAPE_FOLDER, layout_file, read_layout, read_settings
from atoll.storage.migrations.upgrade import read_config
from atoll.storage.models.model_writer import writing_model
from atoll.storage.models.weight_files import open_weights
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.files import Past, TapeReader, is_written, load_past
from atoll.storage.tape.records import Checkpoint
from atoll.storage.tape.states import Phase
from atoll.tensors.codec import decode_fragment
from atoll.tensors.hashing import payload_identity, whole_hash
from atoll.tensors.layout import Fragment, Layout
from atoll.tensors.ranges import Grid

FILE_PREFIX = "model-"
FILE_SUFFIX = ".safetensors"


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
    """The run's format: "bf16" or "fp32". The last updates of a run are always fp32."""
    read_payload: Callable[[int], memoryview]
    """Reads one fragment, as on the wire. Raises DamagedError or OSError."""
    damage: tuple[str, ...] = ()
    """Why a newer model could not be read."""


class Written(NamedTuple):
    """A merged model on disk."""

    path: Path
    """Its file or folder."""
    hash: str
    """The hash of its fragments' hashes, in order. Two models have the same hash if learners receive the same bytes."""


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
    def is_inactive(self) -> bool:
        """Whether the run has no syncer, so that no newer model will come."""
        return not is_written(self._path / TAPE_FOLDER)

    @property
    def has_ended(self) -> bool:
        """Whether the run has ended for good, rather than paused."""
        return self.is_inactive and self._load_past().snapshot.run_state().phase == Phase.OVER

    def _load_past(self) -> Past:
        return load_past(self._path / TAPE_FOLDER, until_damage=True)

    def checkpoints(self) -> list[Checkpoint]:
        """Return the checkpoints that lead to the run's model, oldest first, according to the tape as it is now."""
        try:
            for entry in self._tape.entries():
                if entry.record is not None:
                    self._committed.feed(entry.record)
        except DamagedError as error:
            self._committed = self._load_past().snapshot.committed
            self._tape_damage = (f"{error.damage}; later lines are ignored",)
        ancestors = self._committed.ancestors()
        if not ancestors:
            raise NothingMergedError(f"nothing is merged yet in {self._path}: it has no model; try again later")
        return ancestors

    def versions(self) -> tuple[Version, ...]:
        """Return the versions that `read` would return now, without reading any tensor."""
        return tuple(fragment.version for fragment in self.checkpoints()[-1].fragments)

    def read[T](self, use: Callable[[MergedModel], T]) -> T:
        """Pass the model of the newest intact checkpoint to `use`, and return the result.

        Damage shows only while `use` reads the values. In that case, `use` is called again with an older checkpoint.
        Raises OvertakenError if the syncer has removed the checkpoint meanwhile, and RunError if all are damaged.
        """
        damage = list[str]()
        for checkpoint in reversed(self.checkpoints()):
            try:
                model = replace(self.model_at(checkpoint), damage=(*self._tape_damage, *damage))
                return use(model)
            except DamagedError as error:
                if checkpoint not in self.checkpoints():
                    raise OvertakenError(
                        f"a checkpoint of {self._path} was replaced while it was read; try again"
                    ) from None
                damage.append(f"the checkpoint of slot {checkpoint.slot} is skipped: {error.damage}")
        raise RunError(f"the run in {self._path} has no intact checkpoint; {damage[0]}")

    def model_at(self, checkpoint: Checkpoint) -> MergedModel:
        """Return the model of a checkpoint. Raises RunError if the run's settings are damaged."""
        layout, config = self._read_layout_and_config(checkpoint)
        reader = CheckpointReader(self._path, config, layout)
        fragments = checkpoint.fragments
        return MergedModel(
            run_id=self.run_id,
            slot=checkpoint.slot,  # The fragments' own slots would be wrong after a rollback.
            versions=tuple(fragment.version for fragment in fragments),
            layout=layout.with_extra(checkpoint.plan.model_settings).with_constants(checkpoint.constants),
            payload=config.payload,
            read_payload=lambda index: reader.update(checkpoint, index, exact=fragments[index].exact),
        )

    def export(self) -> None:
        """Write the run's model/ from its newest checkpoint. Raises DamagedError, RunError or OSError."""
        newest = self.checkpoints()[-1]
        layout, config = self._read_layout_and_config(newest)
        CheckpointReader(self._path, config, layout).export(newest)

    def _read_layout_and_config(self, checkpoint: Checkpoint) -> tuple[Layout, RunConfig]:
        layout = read_layout(self._path)
        if layout is None or len(layout.fragments) != len(checkpoint.fragments):
            raise RunError(f"{layout_file(self._path)} is missing, or belongs to another run; restore it from a copy")
        try:
            return layout, read_config(self._path)
        except ConfigError as error:
            raise RunError(f"{self._path / 'run.toml'} is damaged: {error}; restore it from a copy") from error


# ------------------------------------------------------------------------------------------------ writing a file


def merged_name(slot: int) -> str:
    """Return the name of a slot's model, without a suffix."""
    return f"{FILE_PREFIX}{slot:08d}"


def unused_name(directory: Path, model: MergedModel) -> str:
    """Return a name for a model under which it does not overwrite a different model.

    After a recovery, one slot can have two different models. The second then gets the suffix `_2`.
    """
    name = merged_name(model.slot)
    number = 1
    while any(_holds_another_model(directory / f"{name}{suffix}", model) for suffix in (FILE_SUFFIX, "")):
        number += 1
        name = f"{merged_name(model.slot)}_{number}"
    return name


def _holds_another_model(path: Path, model: MergedModel) -> bool:
    """Return whether `path` holds a different model, which `model` must not overwrite."""
    if not is_present(path):
        return False
    try:
        with open_weights(path) as weights:
            metadata = weights.metadata
    except (OSError, SafetensorError) as error:
        if is_temporary(error):
            raise
        # Keep a folder from `atoll export --like`, which has a config.json. Anything else is damaged or incomplete.
        return is_present(path / "config.json")
    if "versions" not in metadata:
        return True
    saved_versions = [Version(*version) for version in json.loads(metadata["versions"])]
    if _only_adds_merges(saved_versions, model.versions):
        return False
    return metadata.get("hash") != hash_of(model)


def _only_adds_merges(saved_versions: Sequence[Version], new_versions: Sequence[Version]) -> bool:
    """Return whether the new model is the saved one, completed by late merges of earlier slots."""
    pairs = zip(saved_versions, new_versions, strict=False)
    return all(saved.term == new.term and saved.n <= new.n for saved, new in pairs)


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
            hashes.append(_payload_hash(data, fragment, model.payload))
            values = decode_fragment(data, fragment, fragment.payload_of(len(data), model.payload))
            writer.write(fragment, values)
        model_hash = whole_hash(hashes)
        writer.finish(model_hash)
    assert isinstance(writer.path, Path)
    return Written(writer.path, model_hash)


def hash_of(model: MergedModel) -> str:
    """Return the hash that `write_merged` would return."""
    hashes = []
    for fragment in model.layout.fragments:
        data = model.read_payload(fragment.index)
        hashes.append(_payload_hash(data, fragment, model.payload))
    return whole_hash(hashes)


def _payload_hash(data: memoryview, fragment: Fragment, run_format: str) -> str:
    data_format = fragment.payload_of(len(data), run_format)
    return payload_identity(data, Grid(fragment, data_format).cuts)


def newest_written(directory: Path) -> tuple[Path, dict[str, str]] | None:
    """Return the newest model that `write_merged` wrote to `directory` and its metadata, or None."""
    for path in sorted(directory.glob(f"{FILE_PREFIX}*"), reverse=True):
        try:
            with open_weights(path) as weights:
                metadata = weights.metadata
        except OSError, SafetensorError:
            continue
        if metadata.keys() >= {"run_id", "slot", "hash", "versions"}:
            return path, metadata
    return None
