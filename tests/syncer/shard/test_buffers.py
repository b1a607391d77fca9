"""Pages are reused, but never while anything still refers to them."""

from __future__ import annotations

import mmap
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import numpy as np
import pytest

from atoll.syncer.shard import buffers
from atoll.syncer.shard.buffers import allocate

SIZE_BYTES = 2 * buffers.OWN_PAGES_BYTES
VIEWS: dict[str, Callable[[np.ndarray], Any]] = {
    "slice of a view": lambda buffer: buffer.view(np.float32)[4:],
    "memoryview": lambda buffer: buffer.data[4:].cast("f"),
    "array over a memoryview": lambda buffer: np.frombuffer(buffer.data, np.uint16)[4:],
}


@pytest.fixture(autouse=True)
def no_spares() -> None:
    buffers.drop_spares()


@pytest.mark.parametrize("size_bytes", [SIZE_BYTES // 2, SIZE_BYTES - 100, 3 * SIZE_BYTES])
def test_freed_pages__serve_a_buffer_of_any_size(size_bytes: int) -> None:
    allocate(SIZE_BYTES).fill(7)
    with mock.patch("mmap.mmap", side_effect=AssertionError):
        buffer = allocate(size_bytes)
    buffer.fill(1)
    assert buffer.sum() == size_bytes


@pytest.mark.parametrize("name", VIEWS)
def test_view__keeps_the_pages_of_its_buffer(name: str) -> None:
    view = VIEWS[name](allocate(SIZE_BYTES))
    allocate(SIZE_BYTES).fill(7)
    assert not np.any(view)


def test_threads__never_share_pages() -> None:
    def keeps(value: int) -> bool:
        (buffer := allocate(SIZE_BYTES + value % 3 * SIZE_BYTES)).fill(value)
        return bool((buffer == value).all())

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(keeps, range(256)))


def test_refused_memory__is_requested_again_without_the_spares() -> None:
    in_use = [allocate(SIZE_BYTES) for _ in range(3)]
    in_use.clear()
    spare = weakref.ref(buffers._spares[-1])
    prevents_resizing = memoryview(buffers._spares[0])
    pages = mmap.mmap(-1, 2 * SIZE_BYTES)

    def map_if_there_is_room(*_: object, **__: object) -> mmap.mmap:
        if spare() is not None:
            raise OSError
        return pages

    with mock.patch("mmap.mmap", map_if_there_is_room):
        assert len(allocate(2 * SIZE_BYTES)) == 2 * SIZE_BYTES
    prevents_resizing.release()


def test_spares__never_raise_the_peak() -> None:
    in_use = [allocate(SIZE_BYTES) for _ in range(5)]
    in_use.clear()
    for factor in (2, 1, 3, 5, 4):
        allocate(factor * SIZE_BYTES)
        assert sum(map(len, buffers._spares)) <= 5 * SIZE_BYTES
