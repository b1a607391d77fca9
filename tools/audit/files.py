"""Reads a run's tape and tensors, and computes their hashes (section 2)."""

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from blake3 import blake3
from safetensors import safe_open
from torch import Tensor

from tools.audit.arithmetic import RANGE
from tools.audit.checks import require

Line = dict[str, Any]
"""A line of the tape, or an entry in one (docs/internals/tape.md)."""
DIGEST_BYTES = 16


def read_tape(folder: Path) -> tuple[list[Line], list[Line]]:
    """Return the heads of the tape's files, and all other lines.

    The head of the newest file names the files before it, and how many bytes of each count.
    """
    newest = sorted(folder.glob("*.jsonl"))[-1]
    earlier = json.loads(newest.read_text().split("\n")[0])["earlier"]
    heads = []
    lines: list[Line] = []
    for name, size in [*earlier, [newest.name, None]]:
        *complete, _ = (folder / name).read_bytes()[:size].decode().split("\n")  # The last one is empty, or torn.
        head, *rest = [json.loads(text) for text in complete]
        require(head["kind"] == "headline" and head["i"] == len(lines), f"{name} does not begin with its head")
        heads.append(head)
        lines += rest
    return heads, lines


def read_tensors(path: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors and the metadata of a file."""
    require(path.exists(), f"{path} is missing")
    with safe_open(path, framework="pt") as file:
        names = file.keys()
        return {name: file.get_tensor(name) for name in names}, file.metadata() or {}


def read_shards(paths: Sequence[Path], kind: str, parameter_count: int, size: int) -> tuple[dict[str, Tensor], Line]:
    """Return the flat tensors and the header of one fragment, from the files of all its shards."""
    require(paths, f"no file of {kind}")
    extents = {"sent": (0, parameter_count), "delta": (0, parameter_count), "buffers": (parameter_count, size)}
    whole: dict[str, Tensor] = {}
    header = {}
    for path in paths:
        tensors, metadata = read_tensors(path)
        header = json.loads(metadata.get(kind, "{}"))
        for name, tensor in tensors.items():
            low, high = extents.get(name, (0, size))
            target = whole.setdefault(name, torch.zeros(high - low, dtype=tensor.dtype))
            copied = 0
            for shard_start, shard_stop in header.get("values") or [(0, size)]:
                start = max(shard_start, low)
                stop = max(start, min(shard_stop, high))
                target[start - low : stop - low] = tensor[copied : copied + stop - start]
                copied += stop - start
            require(copied == len(tensor), f"{path}: {name} has {len(tensor)} values, not {copied}")
    return whole, header


def range_ends(sizes: Sequence[int], parameter_count: int) -> list[int]:
    """Return where the ranges of a fragment with tensors of these sizes end. Its buffers begin a new range."""
    ends = []
    range_start = 0
    position = 0
    for size in sizes:
        is_too_long = position + size - range_start > RANGE
        if position > range_start and (is_too_long or position == parameter_count):
            ends.append(position)
            range_start = position
        while position + size - range_start > RANGE:
            range_start += RANGE
            ends.append(range_start)
        position += size
    return [*ends, position]


def payload_hash(parts: Sequence[Tensor], ends: Sequence[int]) -> str:
    """Return the digest of the ranges' digests. `parts` are consecutive flat tensors, each with its own dtype."""
    digests = b""
    offset = 0
    start = 0
    for part in parts:
        for end in ends:
            if offset < end <= offset + len(part):
                data = part[start - offset : end - offset].contiguous().view(torch.uint8).numpy()
                digests += blake3(data).digest(length=DIGEST_BYTES)
                start = end
        offset += len(part)
    return blake3(digests).digest(length=DIGEST_BYTES).hex()


def download(url: str, folder: Path) -> None:
    """Copy a run from a bucket, which stores a .jsonl file as objects named <start>-<stop>. Step logs stay local."""
    from obstore.store import from_url

    store = from_url(url, client_options={"allow_http": True})  # Only an endpoint with http:// uses this.
    for entry in store.list().collect():
        key = entry["path"]
        if key.startswith("checkpoints/"):
            continue
        name, suffix, span = key.partition(".jsonl/")
        path = folder / (name + suffix.rstrip("/"))
        require(path.resolve().is_relative_to(folder.resolve()), f"{key} is outside the run")
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("r+b" if path.exists() else "wb") as file:
            file.seek(int(span.partition("-")[0] or 0))
            file.write(store.get(key).bytes())
    state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
    (folder / "steps").symlink_to(state / "atoll" / url.replace("://", "/") / "steps")
