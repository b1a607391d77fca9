"""The tensors of one version of a fragment, written before the tape names them.

`staged/<name>.safetensors` holds theta and momentum. If the update is quantized, it also holds the *shadow*: the
payload that learners have, which differs from theta by what is still to be sent (R19).

The file is overwritten in place. The syncer's state machine chooses
the file of each version (syncer.machine.fragments.staged_name). A file that no tape line names is void, whatever its
own label says: readers trust the lines and the digests in them.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import msgspec
import numpy as np
from safetensors import SafetensorError, safe_open

from atoll.common.atomic_files import sync_directory
from atoll.errors import DamagedError, RunError
from atoll.protocol.messages import Version
from atoll.storage.mapped_file import mapped
from atoll.storage.records import StagedFile
from atoll.storage.tensor_file import Entry, TensorFile, starts_of
from atoll.tensors.hashing import digest, identity, payload_identity
from atoll.tensors.layout import Fragment
from atoll.tensors.ranges import Grid, Range, cuts_of, values_of

TENSORS = ("theta", "momentum")
SHADOW = "shadow"
VALUE_BYTES = 4
LABEL = "staged"
NAME = re.compile(r"\d+-(\d+)[ab]\.safetensors")
"""Matches the names of syncer.machine.fragments.staged_name."""


class Label(msgspec.Struct, frozen=True):
    """A staged file's description of itself, used when its tape line is lost."""

    fragment: int
    version: Version
    slot: int
    hashes: dict[str, str]
    values: tuple[tuple[int, int], ...] = ()
    """Value ranges within the fragment, (start, stop), if other shards hold the rest. Empty: the whole fragment."""


def _entries(size: int, shadow_bytes: int) -> dict[str, Entry]:
    entries = dict.fromkeys(TENSORS, Entry("float32", (size,), size * VALUE_BYTES))
    return entries | {SHADOW: Entry("uint8", (shadow_bytes,), shadow_bytes)} if shadow_bytes else entries


def _cuts(ranges: Sequence[Range], tensor: str) -> tuple[int, ...]:
    return cuts_of(ranges, "bf16" if tensor == SHADOW else "fp32")


class Staging:
    """Writes one version of a fragment of `size` values, range by range. Raises OSError if the disk is full."""

    def __init__(self, folder: Path, name: str, size: int, shadow_bytes: int = 0) -> None:
        self._folder, self._name, self._size = folder, name, size
        self._entries = _entries(size, shadow_bytes)
        self._file = TensorFile(folder / name, self._entries)

    def write(self, tensor: str, start: int, values: np.ndarray) -> None:
        """Write fp32 values from index `start` on. Thread-safe."""
        self._file.write(tensor, values.data.cast("B"), start * VALUE_BYTES)

    def write_shadow(self, data: np.ndarray, offset: int) -> None:
        """Write bytes of the shadow. Thread-safe."""
        self._file.write(SHADOW, data.data, offset)

    def finish(self, fragment: Fragment, version: Version, slot: int, digests: Sequence[Sequence[bytes]]) -> StagedFile:
        """Write the label and sync the file. OSError: call `write_again`, then retry.

        digests: for theta, momentum and the shadow, the digest of each range.
        """
        hashes = {name: identity(each) for name, each in zip(self._entries, digests, strict=True)}
        label = Label(fragment.index, version, slot, hashes, values_of(fragment))
        self._file.finish({LABEL: msgspec.json.encode(label).decode()})
        sync_directory(self._folder)
        return StagedFile(self._name, hashes)

    def write_again(self, ranges: Sequence[Range], digests: Sequence[Sequence[bytes]]) -> None:
        """Rewrite all data after a failed sync, because the system then treats unwritten pages as written.

        Raises OSError if data is lost.
        """
        for name, rows in zip(self._entries, digests, strict=True):
            for (start, stop), seen in zip(pairwise(_cuts(ranges, name)), rows, strict=True):
                data = os.pread(self._file.fd, stop - start, self._file.start_of(name) + start)
                if digest(data) != seen:
                    raise OSError(errno.EIO, f"the disk has lost a part of {self._name}")
                self._file.write(name, data, start)

    def mapped(self) -> tuple[np.ndarray, ...]:
        """Return theta and momentum as read-only views of the file; they remain valid after `close`."""
        starts, size_bytes = [self._file.start_of(name) for name in TENSORS], self._size * VALUE_BYTES
        file = mapped(self._file.fd, starts[-1] + size_bytes)
        return tuple(file[start : start + size_bytes].view(np.float32) for start in starts)

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def open_staged(folder: Path, staged: StagedFile, grid: Grid) -> tuple[np.ndarray, ...]:
    """Return theta, momentum and any shadow of a committed version as read-only views of the file. grid: for fp32.

    Raises DamagedError if they do not match the tape line.
    """
    entries = _entries(grid.cuts[-1] // VALUE_BYTES, _cuts(grid.ranges, SHADOW)[-1] if SHADOW in staged.hashes else 0)
    try:
        starts = starts_of(folder / staged.name, entries)
        spans = {name: slice(at, at + entries[name].size_bytes) for name, at in zip(entries, starts, strict=True)}
        with (folder / staged.name).open("rb") as file:
            data = mapped(file.fileno(), max(span.stop for span in spans.values()))
    except OSError as error:
        raise DamagedError(f"{folder / staged.name} cannot be read: {error.strerror or error}") from error
    for name, span in spans.items():
        if payload_identity(data[span].data, _cuts(grid.ranges, name)) != staged.hashes.get(name):
            raise DamagedError(f"{folder / staged.name} is damaged: the hash of {name} does not match")
    return tuple(data[span].view(entries[name].dtype) for name, span in spans.items())


def remove_older(folder: Path, fragment: int, term: int) -> None:
    """Remove a fragment's files from before this term; call it once a newer line names another file."""
    for path in folder.glob(f"{fragment:04d}-*.safetensors"):
        found = NAME.fullmatch(path.name)
        if found is not None and int(found[1]) < term:
            with contextlib.suppress(OSError):
                path.unlink()


def read_label(path: Path) -> Label | str:
    """Return the label of a staged file, or an error text if it cannot be read."""
    try:
        with safe_open(os.fspath(path), framework="np") as file:
            return msgspec.json.decode((file.metadata() or {})[LABEL], type=Label)
    except (OSError, SafetensorError, KeyError, msgspec.DecodeError) as error:
        return f"{path.name}: {' '.join(str(error).split())}"


def labels_of(folder: Path, fragment: int) -> list[tuple[Label | str, Path]]:
    """Return the labels of a fragment's files, newest version first, unreadable files last."""
    found = [(read_label(path), path) for path in sorted(folder.glob(f"{fragment:04d}-*.safetensors"))]

    def newness(pair: tuple[Label | str, Path]) -> Version:
        return Version(-1, 0) if isinstance(pair[0], str) else pair[0].version

    return sorted(found, key=newness, reverse=True)


def read_staged(folder: Path, staged: StagedFile, tensor: str, grid: Grid) -> np.ndarray | str:
    """Return one tensor as flat fp32 (the shadow as bytes), checked against the tape line, or an error text.

    Raises RunError if the file has another layout.
    """
    path = folder / staged.name
    if not path.exists():
        return f"{path.name} is missing"
    try:
        with safe_open(os.fspath(path), framework="np") as file:
            found: np.ndarray = file.get_tensor(tensor)
    except (OSError, SafetensorError) as error:
        return f"{path.name}: {' '.join(str(error).split())}"
    dtype = "uint8" if tensor == SHADOW else "float32"
    if found.dtype != dtype or found.ndim != 1:
        return f"{path.name}: {tensor} must be flat {dtype}"
    if tensor != SHADOW and found.nbytes != grid.cuts[-1]:
        raise RunError(
            f"{path} has {len(found)} values, the layout {grid.cuts[-1] // VALUE_BYTES}: the directory holds files "
            "of two layouts; export from the directory of one run"
        )
    if payload_identity(found.data.cast("B"), _cuts(grid.ranges, tensor)) != staged.hashes.get(tensor):
        return f"{path.name}: the hash of {tensor} does not match"
    return found
