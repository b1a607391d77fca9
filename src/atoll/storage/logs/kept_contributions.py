"""Contributions that are kept for an audit.

contributions/slot-00000007/<name>-<generation>-<seq>.safetensors   "sent": [n] in its wire dtype; "buffers": fp32 [k]
contributions/slot-00000007/orthogonalized-<term>.safetensors       "delta": fp32 [n]
contributions/slot-00000007/base-<term>.safetensors                 "theta", "momentum": fp32 [n + k]

A base is the state from which a merge starts. It is kept only if the audit cannot compute it from earlier merges,
because it came from a file, a learner or a checkpoint. Names include the term, because a syncer that was frozen may
still write its own merge of a slot.

The files are written atomically, but not synced. So after a power failure, an audit may lack the newest ones.
"""

from collections.abc import Mapping
from contextlib import closing
from typing import NamedTuple

import msgspec
import numpy as np

from atoll.common.files.atomic_files import Data, replacing
from atoll.common.files.bucket import Location, make_folder
from atoll.protocol.messages import Announce, ContributionId
from atoll.storage.models.tensor_file import TensorEntry, TensorFile

TYPES = {"bf16": ("bfloat16", 2), "fp32": ("float32", 4)}
"""The dtype and the bytes per value of each payload format."""


class KeptPart(NamedTuple):
    """The part of each fragment that one of several shards stores, in a file of its own."""

    shard: int
    values: tuple[tuple[int, int], ...]
    """Value ranges within the fragment: (start, stop)."""


def _path_of(directory: Location, slot: int, stem: str, part: KeptPart | None) -> Location:
    name = f"{stem}.safetensors" if part is None else f"{stem}.{part.shard}.safetensors"
    return directory / f"slot-{slot:08d}" / name


def contribution_path(directory: Location, slot: int, key: ContributionId, part: KeptPart | None = None) -> Location:
    """Return the path of a contribution. Its name is safe: common/limits.py allows only A-Za-z0-9._@- in names."""
    return _path_of(directory, slot, f"{key.session.name}-{key.session.generation}-{key.seq}", part)


def keep_contribution(
    directory: Location,
    key: ContributionId,
    announce: Announce,
    payload: Data,
    kind: str,
    payload_hash: str,
    trained_bytes: int,
    part: KeptPart | None = None,
) -> Location:
    """Write one contribution as it was received, and return its path.

    Args:
        directory: The run's folder of contributions.
        key: The contribution's ID.
        announce: The message that announced it.
        payload: The trained values, followed by the fp32 buffers if there are any.
        kind: The format of the trained values: "bf16" or "fp32".
        payload_hash: The hash of the payload.
        trained_bytes: The size of the trained values.
        part: This shard's part of the fragment, if the run has several shards.
    """
    path = contribution_path(directory, announce.slot, key, part)
    tensors = {"sent": (kind, payload[:trained_bytes])}
    if len(payload) > trained_bytes:
        tensors["buffers"] = ("fp32", payload[trained_bytes:])
    header = {"id": key, "announce": announce, "payload": kind, "hash": payload_hash, "values": _value_ranges(part)}
    _write(path, tensors, {"contribution": msgspec.json.encode(header).decode()})
    return path


def keep_delta(directory: Location, slot: int, term: int, delta: np.ndarray, part: KeptPart | None = None) -> None:
    """Write the orthogonalized delta of a merge, in fp32."""
    path = _path_of(directory, slot, f"orthogonalized-{term}", part)
    metadata = {"orthogonalized": msgspec.json.encode({"values": _value_ranges(part)}).decode()}
    _write(path, {"delta": ("fp32", delta.view(np.uint8).data)}, metadata)


def _value_ranges(part: KeptPart | None) -> tuple[tuple[int, int], ...]:
    """Return the shard's value ranges; empty means the whole fragment."""
    return () if part is None else part.values


def _write(path: Location, tensors: Mapping[str, tuple[str, Data]], metadata: Mapping[str, str]) -> None:
    """Write flat tensors, given as name -> (kind, bytes)."""
    make_folder(path.parent)
    entries = {}
    for name, (kind, data) in tensors.items():
        dtype, width = TYPES[kind]
        entries[name] = TensorEntry(dtype, (len(data) // width,), len(data))
    metadata_bytes = 2 * sum(len(text) for text in metadata.values())  # Escaping can double the length of a text.
    with (
        replacing(path, sync=False) as temporary_path,
        closing(TensorFile(temporary_path, entries, metadata_bytes)) as file,
    ):
        for name, (_, data) in tensors.items():
            file.write(name, data)
        file.finish(metadata, sync=False)


def keep_base(
    directory: Location, slot: int, term: int, theta: np.ndarray, momentum: np.ndarray, part: KeptPart | None = None
) -> None:
    """Write the state from which a merge started, in fp32."""
    path = _path_of(directory, slot, f"base-{term}", part)
    tensors = {"theta": ("fp32", theta.data.cast("B")), "momentum": ("fp32", momentum.data.cast("B"))}
    _write(path, tensors, {"base": msgspec.json.encode({"values": _value_ranges(part)}).decode()})
