"""The committed versions, memory-mapped from files."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from atoll.protocol.messages import Version
from atoll.storage.mapped_file import mapped
from atoll.storage.records import StagedFile
from atoll.storage.tensor_file import reserve, write_at
from atoll.tensors.bits import CHAIN_MAX
from atoll.tensors.hashing import identity


class TemporaryFile:
    """An unnamed file that is written once and then read. It disappears with its last reader."""

    def __init__(self, folder: Path, size_bytes: int) -> None:
        self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
        self._size_bytes = size_bytes
        try:
            reserve(self._file.fileno(), size_bytes)
        except OSError:
            self.close()
            raise

    def write(self, data: np.ndarray, offset: int) -> None:
        """Write at an offset, from any thread. Raises OSError if the disk is full."""
        write_at(self._file.fileno(), data.data, offset)

    def mapped(self) -> memoryview:
        """Map the whole file read-only."""
        return mapped(self._file.fileno(), self._size_bytes).data

    def close(self) -> None:
        """Close the file; mappings stay valid."""
        self._file.close()


class Difference(NamedTuple):
    """The code that turns one version into the next (R19)."""

    base: str
    """Hash of the older one."""
    code: memoryview


@dataclass(frozen=True, slots=True)
class Update:
    """A version of a fragment, encoded for downloads."""

    data: memoryview
    hash: str
    digests: bytes
    """Digests of its ranges, one after the other."""
    chain: tuple[Difference, ...] = ()
    """The differences that led to it, oldest first. They are not kept over a restart."""

    def chain_with(self, code: memoryview) -> tuple[Difference, ...]:
        """Return the chain of the next version, as far back as it is smaller than the whole fragment."""
        chain = (*self.chain, Difference(self.hash, code))[-CHAIN_MAX:]
        while sum(len(each.code) for each in chain) >= len(self.data):
            chain = chain[1:]
        return chain


NOTHING = Update(memoryview(b""), identity([]), b"")
"""Update of a fragment that is stored on other shards only."""


@dataclass(frozen=True, slots=True)
class CommittedVersion:
    """A committed version of a fragment."""

    version: Version
    staged: StagedFile
    theta: np.ndarray
    """fp32 [P], mapped from the staged file, like the momentum."""
    momentum: np.ndarray
    update: Update
