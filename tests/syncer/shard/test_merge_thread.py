"""A merge that hangs ends its process, so that another one takes its place."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from atoll.common.thread_pool import ThreadPool
from atoll.syncer.shard import merge_thread
from tests.support.launched_runs import FAST, SCRIPT

HANGS_ONCE = """
import contextlib, os, sys, time
if "syncer" in " ".join(sys.orig_argv):
    from atoll.syncer.shard import merge_thread, merger
    merge_thread.CHECK_EVERY_S = 0.3
    merge = merger.Merger.merge
    def hang_once(*arguments):
        with contextlib.suppress(FileExistsError):
            os.mkdir("has hung")
            time.sleep(999)
        return merge(*arguments)
    merger.Merger.merge = hang_once
"""


@pytest.mark.parametrize(("checks_per_item", "exits"), [(10, False), (20, True)])
def test_a_long_merge__ends_the_process__only_without_progress(monkeypatch, checks_per_item: int, exits: bool) -> None:
    pool = ThreadPool(1)
    checks = iter(range(100))

    def wait(timeout_s: float) -> bool:
        check = next(checks)
        if check % checks_per_item == 0:
            pool.map(str, [check])
        return check == 99

    monkeypatch.setattr(merge_thread, "threading", Mock(Event=lambda: Mock(wait=wait)))
    monkeypatch.setattr(merge_thread, "os", Mock())
    thread = merge_thread.MergeThread(Mock(), pytest.fail, pool)
    with thread.merging():
        thread._watch()
    assert merge_thread.os._exit.called == exits


def test_a_merge_without_working_memory__ends_with_an_error_that_is_retried() -> None:
    async def result() -> object:
        answer = asyncio.Future[object]()
        thread = merge_thread.MergeThread(MagicMock(), answer.set_exception, ThreadPool(1))
        thread.try_run(Mock(side_effect=MemoryError), answer.set_result)
        await answer
        thread.close()
        return answer.result()

    assert isinstance(asyncio.run(result()), OSError)


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_a_run__finishes_after_a_merge_has_hung(start_atoll, tmp_path: Path, shards: int) -> None:
    (tmp_path / "sitecustomize.py").write_text(HANGS_ONCE)
    options = ("--run", "run", "--listen", "127.0.0.1:0", "--steps", "48", "--set", f"shards={shards}", *FAST)
    process = start_atoll("run", *options, str(SCRIPT), "--step-s", "0.05", PYTHONPATH=os.fspath(tmp_path))
    out = process.communicate(timeout=200)[0]
    assert (process.returncode, "a merge has made no progress" in out) == (0, True), out
