"""An item of a pool can share its work with idle threads."""

from __future__ import annotations

import threading
from contextlib import closing

import pytest

from atoll.common.thread_pool import ThreadPool


@pytest.mark.parametrize("threads", [1, 3])
def test_shared_work__keeps_its_order__even_if_no_thread_is_idle(threads: int) -> None:
    with closing(ThreadPool(threads)) as pool:
        found = pool.map(lambda size: pool.share(str, range(size)), range(8))
    assert found == [list(map(str, range(size))) for size in range(8)]


def test_idle_threads__help() -> None:
    all_have_begun = threading.Barrier(4, timeout=30)
    with closing(ThreadPool(4)) as pool:
        arrivals, _ = pool.map(lambda size: pool.share(lambda _: all_have_begun.wait(), range(size)), [4, 0])
    assert sorted(arrivals) == [0, 1, 2, 3]


@pytest.mark.parametrize("failing", range(4))
def test_an_error_in_shared_work__reaches_the_caller(failing: int) -> None:
    with closing(ThreadPool(2)) as pool, pytest.raises(ZeroDivisionError):
        pool.share(lambda item: 1 / (item - failing), range(4))
