"""Writes the final model."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import msgspec
import numpy as np

from atoll.common.atomic_files import replacing, write_atomic
from atoll.common.bucket import Location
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


def export_model(directory: Location, run_id: str, layout: Layout, fragments: Iterable[FinalFragment]) -> Location:
    """Write model.safetensors and manifest.json, which holds the hashes; return the path of the model.

    Parameters are fp32 under their canonical names and shapes, tied tensors are stored once, and integers keep their
    dtype. `fragments` is consumed one at a time to save memory.
    """
    directory.mkdir(exist_ok=True)
    path = directory / FILE
    rows = list[dict[str, Any]]()

    def values() -> Iterator[np.ndarray]:
        for index, final in enumerate(fragments):
            rows.append({"fragment": index, "version": list(final.version), "theta_hash": final.theta_hash})
            yield final.theta

    file_hash = write_model(path, run_id, layout, values())
    manifest = {
        "run_id": run_id,
        "fingerprint": layout.fingerprint,
        "file": FILE,
        "file_hash": file_hash,
        "fragments": rows,
        "aliases": {spec.name: list(spec.aliases) for spec in layout.tensors() if spec.aliases},
    }
    write_atomic(directory / "manifest.json", msgspec.json.format(msgspec.json.encode(manifest), indent=1) + b"\n")
    return path


def saved_versions(directory: Location) -> tuple[Version, ...]:
    """Return the version of each fragment that `export_model` wrote; empty if its manifest is missing or damaged."""
    try:
        rows = msgspec.json.decode((directory / "manifest.json").read_bytes())["fragments"]
        return tuple(Version(*row["version"]) for row in rows)
    except (OSError, msgspec.DecodeError, KeyError, TypeError):
        return ()


def _entry(spec: TensorSpec) -> Entry:
    return Entry(spec.dtype, spec.shape, len(spec.value)) if spec.value else Entry("float32", spec.shape, 4 * spec.size)


def write_model(path: Location, run_id: str, layout: Layout, fragments: Iterable[np.ndarray]) -> str:
    """Write a model file atomically, and return its hash. fragments: the values of each, fp32. Raises OSError."""
    entries = {spec.name: _entry(spec) for spec in layout.tensors()}
    with replacing(path) as aside, TensorFile(aside, entries) as file:
        for fragment, values in zip(layout.fragments, fragments, strict=True):
            for spec, start, stop in fragment.offsets():
                file.write(spec.name, values[start:stop].data, spec.start * values.itemsize)
        for spec in layout.constants:
            file.write(spec.name, spec.value)
        file.finish({"format": "pt", "run_id": run_id, "fingerprint": layout.fingerprint})
        return file_digest(aside)
