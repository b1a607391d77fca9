"""Reads the merged model during a run.

The tape names the committed files (R11), so the model is that of one instant of the tape. Reading takes no lock and
writes nothing. The files that the newest line names are overwritten only after a newer line; a slow reader reads again.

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
from atoll.common.limits import COUNT_MAX
from atoll.errors import NothingMergedError, OvertakenError, RunError
from atoll.protocol.messages import Version
from atoll.storage.checkpoints import Saved, State, published_values
from atoll.storage.records import CommittedFragment
from atoll.storage.run_directory import STAGED_FOLDER, TAPE_FOLDER, read_layout, read_settings
from atoll.storage.run_snapshot import RunSnapshot
from atoll.storage.staged_fragments import StagedFragments
from atoll.storage.tape import TapeReader, check_schema, is_written, past_of
from atoll.tensors.codec import decode_fragment, encode_fragment
from atoll.tensors.hashing import digest_text, payload_identity
from atoll.tensors.layout import PAYLOAD_BYTES, Layout
from atoll.tensors.ranges import Grid

TRIES = 8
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
    """Fragments that had to be read from older files, with the reason."""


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
    """Reads the merged model of one run directory, repeatedly. Never writes there."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir
        self._folder = run_dir / STAGED_FOLDER
        self.run_id = ""
        self._layout: Layout | None = None
        self._files: StagedFragments | None = None
        self._payload = ""
        self._shards = 1
        self._damage: dict[int, str] = {}
        self._tape = TapeReader(run_dir / TAPE_FOLDER, whole=False)
        self._snapshot = RunSnapshot()
        check_schema(run_dir)
        read_settings(run_dir)

    @property
    def over(self) -> bool:
        """Whether the run or its syncer has ended, so that nothing newer will come."""
        return not is_written(self._path / TAPE_FOLDER)

    @property
    def ended(self) -> bool:
        """Whether the run has ended for good, rather than paused."""
        return self.over and past_of(self._path / TAPE_FOLDER, COUNT_MAX).standing.record().phase == "over"

    def versions(self) -> tuple[Version, ...]:
        """Return the versions that `read` would return now, without reading any tensor."""
        return tuple(row.version for row in self._rows())

    def newest_slot(self) -> int:
        """Return the newest committed slot; 0 if only version 0 exists."""
        return max(row.slot for row in self._rows())

    def read(self) -> MergedModel:
        """Return the model after the newest committed slot.

        Raises NothingMergedError before version 0, OvertakenError if commits are replaced faster than they can be read,
        and RunError if they are damaged or have another layout.
        """
        layout = self._load_layout()
        for _ in range(TRIES):
            fragments = self._try_read(layout)
            if fragments is not None:
                model = assemble(self.run_id, layout, self._payload, fragments)
                return replace(model, damage=tuple(self._damage.values()))
        raise OvertakenError(
            f"the commits of {self._path} were replaced {TRIES} times during reading; "
            "try again from a faster disk, or export over the network"
        )

    def state(self) -> State:
        """Return the newest commits, and the state of the run at the same line of the tape."""
        return self._rows(), self._snapshot.record()

    def read_checkpoint(self, saved: Saved) -> MergedModel:
        """Return the model of a checkpoint. Raises RunError if it is damaged."""
        layout, fragments = self._load_layout(), []
        files = StagedFragments(saved.folder, layout, self._shards)
        for row, fragment in zip(saved.checkpoint.fragments, layout.fragments, strict=True):
            data = encode_fragment(published_values(files, row), fragment, "fp32" if row.exact else self._payload).data
            fragments.append(MergedFragment(row.version, row.slot, data))
        return assemble(self.run_id, layout, self._payload, fragments)

    def _load_layout(self) -> Layout:
        if self._layout is None:
            layout = read_layout(self._path)
            settings = read_settings(self._path)
            if layout is None and "fragments" not in settings:
                raise NothingMergedError(
                    f"nothing is merged yet in {self._path}: no learner has joined; try again later"
                )
            if layout is None:
                raise RunError(
                    f"run {self._path} has no layout.json because an older version of Atoll created it; after the run, "
                    "its model is in model/"
                )
            self.run_id, self._payload = str(settings.get("run_id")), str(settings.get("payload"))
            if "run_id" not in settings or self._payload not in PAYLOAD_BYTES:
                raise RunError(
                    f"{self._path / 'run.toml'} is damaged: run_id is missing, or payload={self._payload[:40]!r} "
                    f"is none of {', '.join(PAYLOAD_BYTES)}; after the run, the model is in model/"
                )
            self._layout = layout
            shards = settings.get("shards", 1)
            self._shards = shards if isinstance(shards, int) else 1
            self._files = StagedFragments(self._folder, layout, self._shards)
        return self._layout

    def _rows(self) -> tuple[CommittedFragment, ...]:
        """Return the newest commit of each fragment, according to the tape as it is now."""
        layout = self._load_layout()
        for entry in self._tape.entries():
            if entry.record is not None:
                self._snapshot.feed(entry.record)
        rows = self._snapshot.committed.rows()
        if not rows:
            raise NothingMergedError(f"nothing is merged yet in {self._path}: it has no version 0; try again later")
        if len(rows) != len(layout.fragments):
            raise RunError(f"{self._path} holds files of two layouts; export from the directory of one run")
        return rows

    def _try_read(self, layout: Layout) -> list[MergedFragment] | None:
        """Read all fragments; return None if newer commits replaced files or completed the slot meanwhile."""
        before = self._rows()
        slot = max(row.slot for row in before)
        fragments = [self._read_fragment(layout, row) for row in before]
        now = self._rows()
        outdated = any(new.slot <= slot and new.version != old.version for new, old in zip(now, before, strict=True))
        read = [merged for merged in fragments if merged is not None]
        return read if len(read) == len(fragments) and not outdated else None

    def _read_fragment(self, layout: Layout, row: CommittedFragment) -> MergedFragment | None:
        """Read a committed fragment, or an older version if it is damaged; None if a newer commit has replaced it."""
        assert self._files is not None
        self._damage.pop(row.fragment, None)
        fragment = layout.fragments[row.fragment]
        theta = self._files.published(row.fragment, row.staged)
        version, slot = row.version, row.slot
        if isinstance(theta, str):
            if self._rows()[row.fragment].version != row.version:
                return None
            version, slot, theta = self._read_older(self._files, row, theta)
        payload = "fp32" if row.exact and version == row.version else self._payload
        data = encode_fragment(theta, fragment, payload).data
        return MergedFragment(version, slot, data)

    def _read_older(
        self, files: StagedFragments, row: CommittedFragment, reason: str
    ) -> tuple[Version, int, np.ndarray]:
        """Read the newest intact version before a damaged one. Raises RunError if there is none."""
        candidates, unread = files.candidates(row.fragment)
        reasons = [reason, *(each for each in unread if each != reason)]
        for found in candidates:
            if found.version >= row.version:
                continue
            theta = files.published(row.fragment, found.staged)
            if not isinstance(theta, str):
                self._damage[row.fragment] = (
                    f"a commit of fragment {row.fragment} is damaged or missing ({reason}); using the older values of "
                    f"{found.staged[0].name}"
                )
                return found.version, found.slot, theta
            reasons.append(theta)
        raise RunError(f"fragment {row.fragment} of {self._path} has no intact commit: {'; '.join(reasons)}")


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
