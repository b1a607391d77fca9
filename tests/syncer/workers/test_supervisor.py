"""Workers that crash, hang or are refused. Shell commands stand in for them."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing

import psutil
import pytest

from atoll.errors import RunError, SyncerGoneError
from atoll.protocol.ticket import Access
from atoll.syncer.serving.router import Router
from atoll.syncer.workers import supervisor
from atoll.syncer.workers.placement import Placement
from atoll.syncer.workers.setup import MachineSetup, WorkerExit

HANG = "echo; exec sleep 600"


def supervise(monkeypatch: pytest.MonkeyPatch, scripts: list[str], placement: Placement) -> list[str]:
    """Run one script for each start of a worker, and return the notices."""
    monkeypatch.setattr(supervisor, "python_command", lambda *_: ["sh", "-c", scripts.pop(0)])
    monkeypatch.setattr(supervisor, "FIRST_DELAY_S", 0.0)
    setup = MachineSetup(syncer=Access("host:1"), run_dir="run", address="host:2", placement=placement)
    notices: list[str] = []
    with closing(Router("127.0.0.1", 0, websocket=False)) as router:
        asyncio.run(supervisor.Supervisor(setup, router, notices.append).run())
    return notices


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("kill -9 $$", "killed by signal 9"),
        ("exit 1", "exit status 1"),
        (f"echo; echo gone; exit {WorkerExit.DISCONNECTED}", "gone"),
        (HANG, "it did not respond"),
    ],
)
def test_a_worker_that_fails__is_restarted(monkeypatch, script: str, reason: str) -> None:
    if script == HANG:
        monkeypatch.setattr(supervisor, "HANG_TIMEOUT_S", 0.2)
    [notice] = supervise(monkeypatch, [script, "exit 0"], Placement(2, cores=1))
    assert reason in notice


@pytest.mark.parametrize(
    ("status", "error"), [(WorkerExit.REFUSED, RunError), (WorkerExit.DISCONNECTED, SyncerGoneError)]
)
def test_a_worker_that_loses_its_remote_syncer__ends_the_others(monkeypatch, status: int, error: type) -> None:
    before = psutil.Process().children()
    with pytest.raises(error, match="why"):
        supervise(monkeypatch, [HANG, f"echo why; exit {status}"], Placement(4, cores=2, machines=2, machine=1))
    assert set(psutil.Process().children()) <= set(before)


def test_a_worker_that_keeps_failing__makes_its_machine_give_up(monkeypatch) -> None:
    with pytest.raises(RunError, match=r"10 times in a row \(killed by signal 9\)"):
        supervise(monkeypatch, ["kill -9 $$"] * 20, Placement(2, cores=1))


def test_a_stalled_syncer__reads_the_waiting_pulses__and_kills_no_worker() -> None:
    async def stall() -> str:
        loop = asyncio.get_running_loop()
        output = asyncio.StreamReader()
        output.feed_data(b"\n")
        reading = asyncio.create_task(supervisor._read_last_line(output))
        for _ in range(10):
            await asyncio.sleep(0)
        loop.time = lambda: time.monotonic() + 10 * supervisor.HANG_TIMEOUT_S
        loop.call_soon(output.feed_data, b"healthy\n")
        loop.call_soon(output.feed_eof)
        return await reading

    assert asyncio.run(stall()) == "healthy"
