"""safetensors files, written piece by piece from any thread.

The safetensors library needs all tensors in memory to write a file. This writer allocates disk space first, so that a
full disk is detected before the first byte; it writes the header last.
"""

import os
from collections.abc import Mapping
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from atoll.common.files.atomic_files import Data

LENGTH_BYTES = 8
"""A file begins with the length of its JSON header, as an integer of this size."""
HEADER_BYTES = 1024
"""Space for the header is a multiple of this; the header is padded with spaces."""
CODES = {
    "float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16", "int64": "I64", "int32": "I32",
    "int16": "I16", "int8": "I8", "uint8": "U8", "bool": "BOOL",
}  # fmt: skip


class TensorEntry(NamedTuple):
    """One tensor of a file."""

    dtype: str
    shape: tuple[int, ...]
    size_bytes: int


def write_at(fd: int, data: Data, offset: int) -> None:
    """Write all of `data` at `offset`. Raises OSError if the disk is full."""
    view = memoryview(data).cast("B")
    while len(view):
        written = os.pwrite(fd, view, offset)
        view = view[written:]
        offset += written


def reserve(fd: int, size_bytes: int) -> None:
    """Set the file's size and allocate its disk space. Raises OSError if the disk is full."""
    os.ftruncate(fd, size_bytes)
    if size_bytes:
        os.posix_fallocate(fd, 0, size_bytes)


def header_of(entries: Mapping[str, TensorEntry], metadata: Mapping[str, str]) -> bytes:
    """Return the JSON that describes these tensors, which follow each other without gaps."""
    rows = dict[str, Any](__metadata__=metadata)
    end = 0
    for name, entry in entries.items():
        rows[name] = {"dtype": CODES[entry.dtype], "shape": entry.shape, "data_offsets": (end, end + entry.size_bytes)}
        end += entry.size_bytes
    return msgspec.json.encode(rows)


def pad_header(header: bytes, size_bytes: int) -> bytes:
    """Return the first `size_bytes` of a file: the length of the header, and the header padded with spaces."""
    length = size_bytes - LENGTH_BYTES
    return length.to_bytes(LENGTH_BYTES, "little") + header.ljust(length)


class TensorFile:
    """A file being written. It has no header until `finish`.

    Args:
        path: The file.
        entries: Its tensors, in order.
        metadata_bytes: Space to reserve for the metadata that is passed to `finish`.
    """

    def __init__(self, path: Path, entries: Mapping[str, TensorEntry], metadata_bytes: int = HEADER_BYTES) -> None:
        self.path = path
        self.entries = dict(entries)
        self._offsets = {}
        tensor_bytes = 0
        for name, entry in self.entries.items():
            self._offsets[name] = tensor_bytes
            tensor_bytes += entry.size_bytes
        needed_bytes = LENGTH_BYTES + len(header_of(self.entries, {})) + metadata_bytes
        self._data_start = ceil(needed_bytes / HEADER_BYTES) * HEADER_BYTES
        """Offset of the first tensor."""
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            reserve(self._fd, self._data_start + tensor_bytes)
        except OSError:
            self.close()
            raise

    def write(self, name: str, data: Data, offset: int = 0) -> None:
        """Write bytes of a tensor, starting at `offset` within it. Raises OSError if the disk is full."""
        write_at(self._fd, data, self._data_start + self._offsets[name] + offset)

    def finish(self, metadata: Mapping[str, str], *, sync: bool = True) -> None:
        """Write the header, then sync the file. Can be retried after OSError."""
        header = pad_header(header_of(self.entries, metadata), self._data_start)
        assert len(header) == self._data_start, "the metadata exceeds the reserved space"
        write_at(self._fd, header, 0)
        if sync:
            os.fdatasync(self._fd)

    def close(self) -> None:
        """Close the file. Does nothing when closed."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
