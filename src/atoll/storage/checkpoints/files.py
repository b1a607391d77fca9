"""The files of a checkpoint: `checkpoints/<name>/<fragment>-<shard>.safetensors`, with flat tensors.

The tape has the hash of each file, and files that it does not list are ignored. Derivable tensors are omitted:

    theta      fp32; without it, the parameters are the published values
    momentum   fp32; without it, zero
    update     the published payload, as bytes; without it, the rounded parameters. Quantized updates lag behind theta.
"""

from __future__ import annotations

import contextlib
import errno
import re
from collections.abc import Callable, Container, Iterator
from typing import BinaryIO, NamedTuple

import msgspec
import numpy as np
from blake3 import blake3

from atoll.common.atomic_files import LARGE_BYTES, Data, sync_directory, write_large
from atoll.common.bucket import Location
from atoll.errors import DamagedError
from atoll.storage.directory.run_directory import CHECKPOINTS_FOLDER
from atoll.storage.models.tensor_file import HEADER_BYTES, Entry, header_of
from atoll.tensors.hashing import DIGEST_BYTES

NAME = re.compile(r"\d{10}-\d{6,}")
"""Matches the checkpoints of the tape."""


class Tensors(NamedTuple):
    """The content of one file."""

    theta: np.ndarray | None = None
    momentum: np.ndarray | None = None
    update: np.ndarray | None = None


class _Row(msgspec.Struct):
    data_offsets: tuple[int, int] = (0, 0)


def file_of(run: Location, name: str, fragment: int, shard: int) -> Location:
    """Return the path of one shard's part of a fragment."""
    return run / CHECKPOINTS_FOLDER / name / f"{fragment:04d}-{shard}.safetensors"


def write_tensors(path: Location, tensors: Tensors) -> str:
    """Store a file, and return its hash. Raises OSError."""
    present = {name: each for name, each in tensors._asdict().items() if each is not None}
    header = header_of({name: Entry(str(each.dtype), each.shape, each.nbytes) for name, each in present.items()}, {})
    hasher = blake3()

    def chunks() -> Iterator[Data]:
        for data in ((HEADER_BYTES - 8).to_bytes(8, "little") + header.ljust(HEADER_BYTES - 8), *present.values()):
            view = memoryview(data).cast("B")
            for start in range(0, len(view), LARGE_BYTES):
                hasher.update(view[start : start + LARGE_BYTES])
                yield view[start : start + LARGE_BYTES]

    path.parent.mkdir(exist_ok=True)
    sync_directory(path.parent.parent)
    write_large(path, chunks())
    return hasher.digest(length=DIGEST_BYTES).hex()


def read_tensors(
    path: Location,
    expected: str,
    values: int,
    allocate: Callable[[int], np.ndarray] = lambda size: np.empty(size, "u1"),
) -> Tensors:
    """Read a file with at most `values` per tensor into memory from `allocate`, and check it against its hash.

    Raises DamagedError, or OSError if another attempt may succeed.
    """
    try:
        with path.open("rb") as file:
            found = _read(file, expected, values, allocate)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO, errno.EISDIR, errno.ENOTDIR):
            raise
        raise DamagedError(f"{path} cannot be read: {error.strerror}") from error
    if found is None:
        raise DamagedError(f"{path} is truncated or damaged")
    return found


def _read(file: BinaryIO, expected: str, values: int, allocate: Callable[[int], np.ndarray]) -> Tensors | None:
    header = file.read(HEADER_BYTES)
    try:
        rows = msgspec.json.decode(header[8:], type=dict[str, _Row])
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    hasher = blake3(header)
    found = {}
    for name in (name for name in Tensors._fields if name in rows):
        start, stop = rows[name].data_offsets
        if not 0 < stop - start <= 4 * values:
            return None
        found[name] = allocate(stop - start)
        if file.readinto(found[name].data) < stop - start:  # type: ignore[attr-defined]
            return None
        hasher.update(found[name].data)
    if hasher.digest(length=DIGEST_BYTES).hex() != expected:
        return None
    return Tensors(**{name: each if name == "update" else each.view(np.float32) for name, each in found.items()})


def remove_files(run: Location, name: str, shard: int) -> None:
    """Remove one shard's files of a checkpoint, as far as that is possible."""
    with contextlib.suppress(OSError):
        for path in (run / CHECKPOINTS_FOLDER / name).glob(f"*-{shard}.safetensors"):
            path.unlink(missing_ok=True)
        (run / CHECKPOINTS_FOLDER / name).rmdir()  # this fails until all shards have removed theirs


def prune(run: Location, shard: int, newest: str, kept: Container[str]) -> None:
    """Remove one shard's files of all checkpoints up to the name `newest` that are not kept. Raises OSError."""
    for folder in (run / CHECKPOINTS_FOLDER).iterdir():
        if NAME.fullmatch(folder.name) and folder.name <= newest and folder.name not in kept:
            remove_files(run, folder.name, shard)
