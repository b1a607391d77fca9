"""Contributions in int4: cut anywhere, both sides have the same bytes."""

from __future__ import annotations

import random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.protocol.int4 import coarsen, end_after, pack, unpack
from atoll.protocol.validation import WireError
from atoll.tensors.layout import BUFFER, TensorSpec, make_layout
from atoll.tensors.ranges import Grid, packed_size

SPECS = [TensorSpec(f"t{i}", (n,), "float32") for i, n in enumerate((1_100_000, 333, 5))]
GRID = Grid(make_layout([*SPECS, TensorSpec("u", (77,), "float32", kind=BUFFER)], 1).fragments[0], "bf16")
SIZE = GRID.cuts[-1]


def coarsen_all(data: bytearray) -> None:
    """Every range."""
    for index in range(len(GRID)):
        coarsen(memoryview(data), GRID, index)


def payload(seed: int = 0) -> bytearray:
    """Of a difference, and coarse."""
    values = np.random.default_rng(seed).normal(size=SIZE // 2 + 1).astype(np.float32)
    data = bytearray((values.view(np.uint32) >> 16).astype(np.uint16).tobytes()[:SIZE])
    coarsen_all(data)
    return data


DATA = payload()


def test_coarsen__twice_is_once__and_leaves_buffers_alone() -> None:
    again, statistics = bytearray(DATA), slice(GRID.cuts[-2], None)
    coarsen_all(again)
    assert again == DATA
    finer = bytearray(np.random.default_rng(1).integers(0, 0x3F80, SIZE // 2, dtype=np.uint16).tobytes())
    before = bytes(finer[statistics])
    coarsen_all(finer)
    assert finer[statistics] == before


@given(st.integers(0, 2**32), st.integers(1, 9))
def test_chunks__cut_anywhere__are_the_payload(seed: int, count: int) -> None:
    chance, at, found, sent_bytes = random.Random(seed), 0, b"", 0
    cuts = {end_after(GRID, chance.randrange(SIZE)) for _ in range(count)}
    for stop in sorted({*cuts, SIZE} - {0}):
        chunk = pack(memoryview(DATA), GRID, at, stop)
        assert len(chunk) == packed_size(GRID, at, stop)
        found += unpack(memoryview(chunk), GRID, at)
        at, sent_bytes = stop, sent_bytes + len(chunk)
    assert found == DATA
    assert sent_bytes < 0.27 * SIZE


@pytest.mark.parametrize(("start", "size_bytes", "words"), [
    (2, 34, "begins at byte 2, within a block"),
    (0, 35, "ends 1 bytes behind its last whole block"),
    (SIZE - 4, 5, "behind the end"),
    (SIZE, 1, "behind the end"),
])  # fmt: skip
def test_a_chunk_that_cannot_be__is_refused(start: int, size_bytes: int, words: str) -> None:
    with pytest.raises(WireError, match=words):
        unpack(memoryview(bytes(size_bytes)), GRID, start)
