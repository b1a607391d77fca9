"""Writes the final model."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from atoll.common.atomic_files import replacing, write_atomic
from atoll.protocol.messages import Version
from atoll.storage.tensor_file import Entry, TensorFile
from atoll.tensors.hashing import file_digest
from atoll.tensors.layout import Layout, TensorSpec

FILE = "model.safetensors"
BEST_FILE = "best.safetensors"
"""The model with the lowest number of `--eval`."""


class FinalFragment(NamedTuple):
    """The final state of one fragment."""

    version: Version
    theta: np.ndarray
    """fp32, shape [fragment.size]."""
    theta_hash: str


def export_model(directory: Path, run_id: str, layout: Layout, fragments: Iterable[FinalFragment]) -> Path:
    """Write model.safetensors and manifest.json, which holds the hashes; return the path of the model.

    Parameters are fp32 under their canonical names and shapes, tied tensors are stored once, and integers keep their
    dtype. `fragments` is consumed one at a time to save memory.
    """
    directory.mkdir(exist_ok=True)
    path = directory / FILE
    with replacing(path) as aside:
        rows = _write(aside, run_id, layout, fragments)
    manifest = {
        "run_id": run_id,
        "fingerprint": layout.fingerprint,
        "file": FILE,
        "file_hash": file_digest(path),
        "fragments": rows,
        "aliases": {spec.name: list(spec.aliases) for spec in layout.tensors() if spec.aliases},
    }
    write_atomic(directory / "manifest.json", msgspec.json.format(msgspec.json.encode(manifest), indent=1) + b"\n")
    return path


def saved_versions(directory: Path) -> tuple[Version, ...]:
    """Return the version of each fragment that `export_model` wrote; empty if its manifest is missing or damaged."""
    try:
        rows = msgspec.json.decode((directory / "manifest.json").read_bytes())["fragments"]
        return tuple(Version(*row["version"]) for row in rows)
    except (OSError, msgspec.DecodeError, KeyError, TypeError):
        return ()


def _entry(spec: TensorSpec) -> Entry:
    return Entry(spec.dtype, spec.shape, len(spec.value)) if spec.value else Entry("float32", spec.shape, 4 * spec.size)


def _write(path: Path, run_id: str, layout: Layout, fragments: Iterable[FinalFragment]) -> list[dict[str, Any]]:
    """Write the tensors; return one manifest row per fragment."""
    rows = list[dict[str, Any]]()
    metadata = {"format": "pt", "run_id": run_id, "fingerprint": layout.fingerprint}
    with TensorFile(path, {spec.name: _entry(spec) for spec in layout.tensors()}) as file:
        for fragment, final in zip(layout.fragments, fragments, strict=True):
            for spec, start, stop in fragment.offsets():
                file.write(spec.name, final.theta[start:stop].data, spec.start * final.theta.itemsize)
            rows.append({"fragment": fragment.index, "version": list(final.version), "theta_hash": final.theta_hash})
        for spec in layout.constants:
            file.write(spec.name, spec.value)
        file.finish(metadata)
    return rows
