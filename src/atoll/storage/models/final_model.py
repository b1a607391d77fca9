"""Writes the final model."""

from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec
import numpy as np

from atoll.common.files.atomic_files import write_atomic
from atoll.common.files.bucket import Location, make_folder
from atoll.common.files.json_files import read_json
from atoll.protocol.messages import Version
from atoll.storage.models.model_writer import find_model, writing_model
from atoll.storage.models.weight_files import MODEL_FILE
from atoll.tensors.hashing import whole_hash
from atoll.tensors.layout import Layout


class FinalFragment(NamedTuple):
    """The final state of one fragment."""

    version: Version
    theta: np.ndarray
    """The parameters in fp32, shape [fragment.size]."""
    theta_hash: str


def export_model(directory: Location, run_id: str, layout: Layout, fragments: Iterable[FinalFragment]) -> Location:
    """Write the model in fp32, and manifest.json with its hashes; return the model's file or folder.

    `fragments` is consumed one at a time to save memory.
    """
    make_folder(directory)
    rows = list[dict[str, Any]]()
    with writing_model(directory / MODEL_FILE, layout, {"run_id": run_id}, fp32=True) as writer:
        for fragment, final in zip(layout.fragments, fragments, strict=True):
            writer.write(fragment, final.theta)
            rows.append({"fragment": fragment.index, "version": list(final.version), "theta_hash": final.theta_hash})
        writer.finish(whole_hash(row["theta_hash"] for row in rows))
        digests = writer.digests()
    manifest = {
        "run_id": run_id,
        "fingerprint": layout.fingerprint,
        "files": digests,
        "fragments": rows,
        "aliases": {spec.name: list(spec.aliases) for spec in layout.tensors() if spec.aliases},
    }
    write_atomic(directory / "manifest.json", msgspec.json.format(msgspec.json.encode(manifest), indent=1) + b"\n")
    return writer.path


def final_model_of(run: Location) -> Location | None:
    """Return the file or folder of the model that a run saved at its end or pause; None without one."""
    return find_model(run / "model" / MODEL_FILE)


def saved_versions(directory: Location) -> tuple[Version, ...]:
    """Return the version of each fragment that `export_model` wrote; empty if its manifest is missing or damaged.

    Raises OSError if the store fails.
    """
    try:
        rows = read_json(directory / "manifest.json", dict)["fragments"]
        return tuple(Version(*row["version"]) for row in rows)
    except FileNotFoundError, NotADirectoryError, IsADirectoryError, msgspec.DecodeError, KeyError, TypeError:
        return ()
