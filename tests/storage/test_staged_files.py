"""Staged files contain what their tape line says, or the error names the difference."""

from __future__ import annotations

import numpy as np
import pytest

from atoll.errors import DamagedError
from atoll.protocol.messages import Version
from atoll.storage import staged_files
from atoll.storage.records import StagedFile
from atoll.syncer.machine.fragments import staged_name
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import Grid
from tests.storage.fake_run import stage as write

GRID = Grid(make_layout((TensorSpec("w", (5,), "float32"),), 1).fragments[0], "fp32")


def stage(folder, n: int) -> StagedFile:
    version = Version(1, n)
    return write(folder, staged_name(0, version), 0, version, 7 * n, np.full(5, n, dtype=np.float32))


def test_there_and_back__two_files_take_turns(tmp_path) -> None:
    for n in range(4):
        file = stage(tmp_path, n)
        assert np.array_equal(staged_files.read_staged(tmp_path, file, "theta", GRID), np.full(5, n))
        assert np.array_equal(staged_files.read_staged(tmp_path, file, "momentum", GRID), np.zeros(5))
        label = staged_files.read_label(tmp_path / file.name)
        assert (label.version, label.slot, label.hashes) == (Version(1, n), 7 * n, file.hashes)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["0000-1a.safetensors", "0000-1b.safetensors"]


def test_another_term__has_files_of_its_own() -> None:
    names = {staged_name(0, Version(term, n)) for term in (1, 2) for n in range(4)}
    assert len(names) == 4


def test_half_written_or_bent_at_any_byte__is_told(tmp_path) -> None:
    file = stage(tmp_path, 1)
    path = tmp_path / file.name
    whole = path.read_bytes()
    for cut in range(0, len(whole), 7):
        path.write_bytes(whole[:cut])
        assert isinstance(staged_files.read_staged(tmp_path, file, "theta", GRID), str)
        with pytest.raises(DamagedError):  # mapping a truncated file would cause a bus error instead
            staged_files.open_staged(tmp_path, file, GRID)
    for at in range(len(whole) - 40, len(whole)):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        found = [staged_files.read_staged(tmp_path, file, name, GRID) for name in ("theta", "momentum")]
        assert any(isinstance(each, str) for each in found)
    path.unlink()
    assert staged_files.read_staged(tmp_path, file, "theta", GRID) == f"{file.name} is missing"
    assert isinstance(staged_files.read_label(path), str)
