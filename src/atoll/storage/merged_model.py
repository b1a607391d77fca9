"""Reads the merged model during a run.

The model is that of the newest checkpoint (R39). Reading takes no lock and writes nothing.

The values are those that learners receive: encoded as on the wire (often bf16), decoded, and converted to the model's
dtype. A model read here and one downloaded from the syncer therefore have the same bits and the same hash.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from atoll.common.atomic_files import write_atomic
from atoll.common.bucket import Location
from atoll.common.limits import COUNT_MAX
from atoll.errors import ConfigError, DamagedError, NothingMergedError, OvertakenError, RunError
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Version
from atoll.storage.checkpoints import CheckpointReader
from atoll.storage.committed import Committed
from atoll.storage.records import Checkpoint
from atoll.storage.run_directory import TAPE_FOLDER, layout_file, read_layout, read_settings
from atoll.storage.tape import Past, TapeReader, check_schema, is_written, past_of
from atoll.tensors.codec import decode_fragment
from atoll.tensors.hashing import digest_text, payload_identity
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import Grid

FILE_PREFIX = "model-"
FILE_SUFFIX = ".safetensors"


@dataclass(frozen=True, slots=True)
class MergedFragment:
    """One published fragment. data: its payload as on the wire."""

    version: Version
    slot: int
    data: bytes | memoryview


@dataclass(frozen=True, slots=True)
class MergedModel:
    """The merged model after one slot."""

    run_id: str
    slot: int
    """Newest slot that is part of the model; 0 means version 0, before any merge."""
    versions: tuple[Version, ...]
    """Version of each fragment."""
    hash: str
    """Hash of all payload hashes in fragment order: equal for equal published bits."""
    fingerprint: str
    """Fingerprint of the model's tensors."""
    tensors: Mapping[str, np.ndarray]
    """Arrays by canonical name, in the model's shapes and dtypes; tied tensors once."""
    aliases: Mapping[str, tuple[str, ...]]
    """Other names of tied tensors."""
    damage: tuple[str, ...] = ()
    """Why a newer model could not be read."""


def assemble(run_id: str, layout: Layout, payload: str, fragments: Sequence[MergedFragment]) -> MergedModel:
    """Build a model from its published fragments.

    payload: bf16 | fp32, the run's format; the last updates of a run are always fp32 (R22).
    """
    tensors = {spec.name: np.empty(spec.shape, dtype=spec.dtype) for spec in layout.tensors()}
    for fragment, merged in zip(layout.fragments, fragments, strict=True):
        flat = decode_fragment(merged.data, fragment, fragment.payload_of(len(merged.data), payload))
        for spec, start, stop in fragment.offsets():
            tensors[spec.name].reshape(-1)[spec.start : spec.start + spec.size] = flat[start:stop]
    tensors |= constants_of(layout)
    return MergedModel(
        run_id=run_id,
        slot=max(merged.slot for merged in fragments),
        versions=tuple(merged.version for merged in fragments),
        hash=whole_hash(
            payload_identity(merged.data, Grid(fragment, fragment.payload_of(len(merged.data), payload)).cuts)
            for fragment, merged in zip(layout.fragments, fragments, strict=True)
        ),
        fingerprint=layout.fingerprint,
        tensors=tensors,
        aliases={spec.name: spec.aliases for spec in layout.tensors() if spec.aliases},
    )


def whole_hash(payload_hashes: Iterable[str]) -> str:
    """Return the hash of a model, given the hashes of its fragments' payloads."""
    return digest_text("\n".join(payload_hashes).encode())


def constants_of(layout: Layout) -> dict[str, np.ndarray]:
    """Return the integer tensors of version 0 by name (R29)."""
    return {spec.name: np.frombuffer(spec.value, dtype=spec.dtype).reshape(spec.shape) for spec in layout.constants}


# ------------------------------------------------------------------------------------------------ reading a run


class MergedReader:
    """Reads the merged model of one run, repeatedly. Only `export` writes to its store.

    Methods raise NothingMergedError before version 0.
    """

    def __init__(self, run_dir: Location) -> None:
        self._path = run_dir
        self._tape = TapeReader(run_dir / TAPE_FOLDER, whole=False)
        self._committed = Committed()
        self._tape_damage: tuple[str, ...] = ()
        check_schema(run_dir)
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
            raise NothingMergedError(f"nothing is merged yet in {self._path}: it has no version 0; try again later")
        return found

    def versions(self) -> tuple[Version, ...]:
        """Return the versions that `read` would return now, without reading any tensor."""
        return tuple(row.version for row in self.checkpoints()[-1].fragments)

    def read(self) -> MergedModel:
        """Return the model of the newest intact checkpoint.

        Raises OvertakenError if the syncer has removed it meanwhile, and RunError if all are damaged.
        """
        damage = list[str]()
        for checkpoint in reversed(self.checkpoints()):
            try:
                return replace(self.read_checkpoint(checkpoint), damage=(*self._tape_damage, *damage))
            except DamagedError as error:
                if checkpoint not in self.checkpoints():
                    raise OvertakenError(
                        f"a checkpoint of {self._path} was replaced while it was read; try again"
                    ) from None
                damage.append(f"the checkpoint of slot {checkpoint.slot} is skipped: {error.damage}")
        raise RunError(f"the run in {self._path} has no intact checkpoint; {damage[0]}")

    def read_checkpoint(self, checkpoint: Checkpoint) -> MergedModel:
        """Return the model of a checkpoint. Raises DamagedError, or RunError if the run's settings are damaged."""
        layout, config = self._model_of(checkpoint)
        reader = CheckpointReader(self._path, config, layout)
        fragments = [
            MergedFragment(row.version, row.slot, reader.update(checkpoint, index, exact=row.exact))
            for index, row in enumerate(checkpoint.fragments)
        ]
        return assemble(self.run_id, layout, config.payload, fragments)

    def export(self) -> None:
        """Write the run's model/ from its newest checkpoint. Raises as `read_checkpoint`, or OSError."""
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


def merged_path(directory: Path, slot: int) -> Path:
    """Return the path to which `write_merged` writes the model of a slot."""
    return directory / f"{FILE_PREFIX}{slot:08d}{FILE_SUFFIX}"


def write_merged(directory: Path, model: MergedModel) -> Path:
    """Write `model-<slot>.safetensors` atomically and sync it. `newest_written` returns its metadata."""
    metadata = {
        "format": "pt",
        "run_id": model.run_id,
        "slot": str(model.slot),
        "hash": model.hash,
        "fingerprint": model.fingerprint,
        "versions": json.dumps(model.versions),
        "aliases": json.dumps({name: list(aliases) for name, aliases in model.aliases.items()}),
    }
    path = merged_path(directory, model.slot)
    write_atomic(path, save(dict(model.tensors), metadata))
    return path


def newest_written(directory: Path) -> tuple[Path, dict[str, str]] | None:
    """Return the newest file that `write_merged` wrote to `directory` and its metadata, or None."""
    for path in sorted(directory.glob(f"{FILE_PREFIX}*{FILE_SUFFIX}"), reverse=True):
        try:
            with safe_open(os.fspath(path), framework="numpy") as file:
                metadata = dict(file.metadata() or {})
        except (OSError, SafetensorError):
            continue
        if metadata.keys() >= {"run_id", "slot", "hash", "versions"}:
            return path, metadata
    return None
