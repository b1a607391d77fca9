"""The files of a checkpoint: `checkpoints/<name>/<fragment>-<shard>.safetensors`, with flat tensors.

The tape has the hash of each file, and files that it does not list are ignored. A file has up to three tensors:

    theta      The parameters in fp32. If it is missing, they are decoded from `update`.
    momentum   The outer momentum in fp32. If it is missing, it is zero.
    update     The payload that learners have received, as bytes. If it is missing, it is `theta`, rounded. It cannot
               be derived like that if updates are quantized, because they then lag behind `theta`.
"""

import contextlib
import re
from collections.abc import Callable, Container, Iterator
from typing import BinaryIO, NamedTuple

import msgspec
import numpy as np
from blake3 import blake3

from atoll.common.files.atomic_files import LARGE_BYTES, Data, sync_directory, write_large
from atoll.common.files.bucket import PARTS_AT_ONCE, Location, make_folder
from atoll.common.files.json_files import decode_json
from atoll.common.files.store_errors import naming
from atoll.errors import DamagedError
from atoll.storage.directory.run_directory import CHECKPOINTS_FOLDER
from atoll.storage.models.tensor_file import HEADER_BYTES, LENGTH_BYTES, TensorEntry, header_of, pad_header
from atoll.tensors.hashing import DIGEST_BYTES

NAME = re.compile(r"\d{10}-\d{6,}")
"""Matches the names of the syncer's checkpoints, but not those of the evaluation's copies."""


class Tensors(NamedTuple):
    """The content of one file."""

    theta: np.ndarray | None = None
    momentum: np.ndarray | None = None
    update: np.ndarray | None = None


class _HeaderEntry(msgspec.Struct):
    data_offsets: tuple[int, int] = (0, 0)


def file_of(run: Location, name: str, fragment: int, shard: int) -> Location:
    """Return the path of one shard's part of a fragment."""
    return run / CHECKPOINTS_FOLDER / name / f"{fragment:04d}-{shard}.safetensors"


def write_tensors(path: Location, tensors: Tensors, parts_at_once: int = PARTS_AT_ONCE) -> str:
    """Store a file, and return its hash. Raises OSError."""
    present = {name: tensor for name, tensor in tensors._asdict().items() if tensor is not None}
    entries = {name: TensorEntry(str(tensor.dtype), tensor.shape, tensor.nbytes) for name, tensor in present.items()}
    header = pad_header(header_of(entries, {}), HEADER_BYTES)
    hasher = blake3()

    def chunks() -> Iterator[Data]:
        for data in (header, *present.values()):
            view = memoryview(data).cast("B")
            for start in range(0, len(view), LARGE_BYTES):
                chunk = view[start : start + LARGE_BYTES]
                hasher.update(chunk)
                yield chunk

    make_folder(path.parent)
    sync_directory(path.parent.parent)
    write_large(path, chunks(), parts_at_once)
    return hasher.digest(length=DIGEST_BYTES).hex()


def read_tensors(
    path: Location,
    expected_hash: str,
    values_max: int,
    allocate: Callable[[int], np.ndarray] = lambda size: np.empty(size, np.uint8),
) -> Tensors:
    """Read a file, and check it against its hash.

    Args:
        path: The file.
        expected_hash: Its hash according to the tape.
        values_max: The most values that a tensor can have, so that a damaged header cannot exhaust the memory.
        allocate: Returns a buffer with the given number of bytes.

    Raises:
        DamagedError: The file is missing or damaged.
        OSError: The store has failed, and another attempt may succeed.
    """
    try:
        with naming(path), path.open("rb") as file:
            tensors = _read_if_intact(file, expected_hash, values_max, allocate)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError) as error:
        raise DamagedError(f"{path} cannot be read: {error.strerror}") from error
    if tensors is None:
        raise DamagedError(f"{path} is truncated or damaged")
    return tensors


def _read_if_intact(
    file: BinaryIO, expected_hash: str, values_max: int, allocate: Callable[[int], np.ndarray]
) -> Tensors | None:
    """Return the file's tensors, or None if the file is malformed, truncated, or does not match its hash."""
    header = file.read(HEADER_BYTES)
    try:
        entries = decode_json(header[LENGTH_BYTES:], dict[str, _HeaderEntry])
    except msgspec.DecodeError:
        return None
    hasher = blake3(header)
    buffers = {}
    for name in Tensors._fields:
        if name not in entries:
            continue
        start, stop = entries[name].data_offsets
        size_bytes = stop - start
        if not 0 < size_bytes <= 4 * values_max:  # The widest dtype, fp32, has 4 bytes per value.
            return None
        buffer = allocate(size_bytes)
        read_bytes = file.readinto(buffer.data)  # type: ignore[attr-defined]
        if read_bytes < size_bytes:
            return None
        hasher.update(buffer.data)
        buffers[name] = buffer
    if hasher.digest(length=DIGEST_BYTES).hex() != expected_hash:
        return None
    for name in ("theta", "momentum"):
        if name in buffers:
            buffers[name] = buffers[name].view(np.float32)
    return Tensors(**buffers)


def remove_files(run: Location, name: str, shard: int) -> None:
    """Remove one shard's files of a checkpoint. Raises OSError."""
    folder = run / CHECKPOINTS_FOLDER / name
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # Another shard has removed the empty folder.
        for path in folder.iterdir():
            if path.name.endswith(f"-{shard}.safetensors"):
                path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # This fails until all shards have removed their files.
        folder.rmdir()


def prune(run: Location, shard: int, newest: str, kept: Container[str]) -> None:
    """Remove one shard's files of all checkpoints except those in `kept` or newer than `newest`. Raises OSError."""
    names = [folder.name for folder in (run / CHECKPOINTS_FOLDER).iterdir() if NAME.fullmatch(folder.name)]
    for name in sorted(names, reverse=True):  # An old file that cannot be removed must not protect all newer ones.
        if name <= newest and name not in kept:
            remove_files(run, name, shard)
