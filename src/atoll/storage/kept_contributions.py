"""Contributions that are kept for an audit.

contributions/slot-00000007/<name>-<generation>-<seq>.safetensors   "sent": [n] in its wire dtype; "buffers": fp32 [k]
contributions/slot-00000007/flattened.safetensors                   "delta": fp32 [n]
contributions/version-0/fragment-0003.safetensors                      "theta": fp32 [n]
contributions/version-3-42/...                                         the same, for values that a learner uploaded
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from atoll.common.atomic_files import Data, replacing
from atoll.protocol.messages import Announce, ContributionId, Version
from atoll.storage.tensor_file import Entry, TensorFile

TYPES = {"bf16": ("bfloat16", 2), "fp32": ("float32", 4)}
"""Payload format to safetensors dtype and bytes per value."""


class Share(NamedTuple):
    """The part of each fragment that one of several shards stores, in a file of its own."""

    shard: int
    values: tuple[tuple[int, int], ...]
    """Value ranges within the fragment: (start, stop)."""


def _file(stem: str, share: Share | None) -> str:
    return f"{stem}.safetensors" if share is None else f"{stem}.{share.shard}.safetensors"


def contribution_path(directory: Path, slot: int, key: ContributionId, share: Share | None = None) -> Path:
    """Return the path of a contribution. Its name is safe: common/limits.py allows only A-Za-z0-9._@- in names."""
    return directory / f"slot-{slot:08d}" / _file(f"{key.session.name}-{key.session.generation}-{key.seq}", share)


def seed_path(directory: Path, fragment: int, version: Version, share: Share | None = None) -> Path:
    """Return the path of a fragment of version 0, or of a model that a learner uploaded again (R12)."""
    folder = f"version-{version.term}-{version.n}" if version.n else "version-0"
    return directory / folder / _file(f"fragment-{fragment:04d}", share)


def keep_contribution(
    directory: Path,
    key: ContributionId,
    announce: Announce,
    payload: Data,
    kind: str,
    payload_hash: str,
    trained_bytes: int,
    share: Share | None = None,
) -> Path:
    """Write one contribution as received.

    kind: bf16 | fp32, the format of the first `trained_bytes`; fp32 buffers follow, if there are any. Atomic but not
    synced, so an audit may lack the newest ones.
    """
    path = contribution_path(directory, announce.slot, key, share)
    path.parent.mkdir(exist_ok=True)
    tensors = {"sent": (kind, payload[:trained_bytes])}
    if len(payload) > trained_bytes:
        tensors["buffers"] = ("fp32", payload[trained_bytes:])
    header = {"id": key, "announce": announce, "payload": kind, "hash": payload_hash, "values": _values(share)}
    _write(path, tensors, {"contribution": msgspec.json.encode(header).decode()}, sync=False)
    return path


def keep_delta(directory: Path, slot: int, delta: np.ndarray, share: Share | None = None) -> None:
    """Write the flattened delta of a merge, fp32. Atomic but not synced."""
    path = directory / f"slot-{slot:08d}" / _file("flattened", share)
    path.parent.mkdir(exist_ok=True)
    metadata = {"flattened": msgspec.json.encode({"values": _values(share)}).decode()}
    _write(path, {"delta": ("fp32", delta.view(np.uint8).data)}, metadata, sync=False)


def _values(share: Share | None) -> tuple[tuple[int, int], ...]:
    """Return the shard's value ranges; empty means the whole fragment."""
    return () if share is None else share.values


def _write(path: Path, tensors: Mapping[str, tuple[str, Data]], metadata: Mapping[str, str], *, sync: bool) -> None:
    """Write flat tensors, given as name -> (kind, bytes)."""
    entries = {}
    for name, (kind, data) in tensors.items():
        dtype, width = TYPES[kind]
        entries[name] = Entry(dtype, (len(data) // width,), len(data))
    memory_bytes = sum(len(text) for text in metadata.values()) * 2
    with replacing(path, sync=sync) as aside, TensorFile(aside, entries, memory_bytes) as file:
        for name, (_, data) in tensors.items():
            file.write(name, data)
        file.finish(metadata, sync=sync)


def keep_seed(directory: Path, fragment: int, version: Version, theta: np.ndarray, share: Share | None = None) -> Path:
    """Write a fragment of version 0 and sync it."""
    path = seed_path(directory, fragment, version, share)
    path.parent.mkdir(exist_ok=True)
    metadata = {"seed": msgspec.json.encode({"values": _values(share)}).decode()}
    _write(path, {"theta": ("fp32", theta.data.cast("B"))}, metadata, sync=True)
    return path
