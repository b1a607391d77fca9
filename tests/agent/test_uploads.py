"""Uploads over several connections: complete, broken, refused and given up."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from atoll.agent.buffers import off_loop
from atoll.agent.machine.events import StartUpload
from atoll.agent.uploads import Uploads
from atoll.network.pool import ConnectionPool
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import Grid
from tests.support.agent_rig import SIZE, Rig, served
from tests.support.payloads import NOISE, bf16

LIMIT_S = 20.0


@pytest.mark.parametrize("connections", [1, 8])
@pytest.mark.parametrize("bits", [16, 4])
@pytest.mark.parametrize("broken", [False, True])
def test_upload__arrives_once__and_only_the_rest_is_sent_again(connections: int, bits: int, broken: bool) -> None:
    async def scenario(rig: Rig) -> None:
        rig.accept(1)
        rig.midway = rig.reconnect if broken else None
        assert (await rig.uploads.upload(StartUpload(0, 1, SIZE, bits=bits))).result == "ok" or broken
        assert (await rig.uploads.upload(StartUpload(0, 1, SIZE, again=True, bits=bits))).result == "ok"
        [(arrival, inspected)] = rig.complete
        assert inspected
        assert bytes(arrival.payload) == rig.data
        assert rig.moved_bytes <= (SIZE if bits == 16 else 0.28 * SIZE)

    served(scenario, connections)


def test_next_agent__sends_the_quantized_values_as_they_are() -> None:
    async def scenario(rig: Rig) -> None:
        rig.accept(1)
        rig.data[:2_400_000] = bf16(NOISE[:1_200_000])
        rig.midway = rig.reconnect
        assert (await rig.uploads.upload(StartUpload(0, 1, SIZE, bits=4))).result == "broken"
        quantized = bytes(rig.data)
        rig.uploads.begin_session()
        assert (await rig.uploads.upload(StartUpload(0, 1, SIZE, again=True))).result == "ok"
        assert bytes(rig.complete[0][0].payload) == rig.data == quantized

    served(scenario, connections=1)


def test_upload_that_has_arrived__keeps_no_code__and_is_never_rounded_again() -> None:
    async def scenario(rig: Rig) -> None:
        key = rig.accept(1)
        assert (await rig.uploads.upload(StartUpload(0, 1, SIZE, bits=4))).result == "ok"
        quantized = bytes(rig.data)
        assert not rig.uploads._codes[0].data
        rig.service.uploads.discard(key)
        rig.accept(1)
        assert (await rig.uploads.upload(StartUpload(0, 1, SIZE, again=True, bits=2))).result == "ok"
        assert [bytes(arrival.payload) for arrival, _ in rig.complete] == [quantized, quantized]

    served(scenario)


def test_values_that_are_not_finite__reach_the_syncer__which_refuses_them() -> None:
    async def scenario(rig: Rig) -> None:
        rig.accept(1)
        rig.data[2_000_000:2_000_002] = bf16(np.array([np.nan]))
        assert (await rig.uploads.upload(StartUpload(0, 1, SIZE, bits=2))).result == "ok"
        assert np.isnan(rig.complete[0][1][1].sums[0]).any()

    served(scenario)


@pytest.mark.parametrize("result", ["held", "unwanted"])
def test_upload__that_the_syncer_drops_midway__ends_with_its_answer(result: str) -> None:
    async def scenario(rig: Rig) -> None:
        key = rig.accept(1)
        rig.midway = lambda: rig.service.uploads.hold(key) if result == "held" else rig.service.uploads.discard(key)
        assert (await rig.uploads.upload(StartUpload(0, 1, SIZE))).result == result
        assert not rig.complete

    served(scenario, connections=1)


@pytest.mark.parametrize("again", [False, True])
def test_upload__stopped_at_any_moment__ends_at_once(again: bool) -> None:
    """One that never ends holds up all that follow. The first moments, before anything has left, are the hard ones."""

    async def scenario(rig: Rig) -> None:
        for turns in range(1, 40):
            rig.accept(turns)
            upload = asyncio.ensure_future(rig.uploads.upload(StartUpload(0, turns, SIZE, again=again)))
            for _ in range(turns):
                await asyncio.sleep(0)
            running = not upload.done()
            rig.uploads.stop(0, turns)
            assert (await asyncio.wait_for(upload, LIMIT_S)).result == ("unwanted" if running else "ok")
        rig.accept(99)
        assert (await rig.uploads.upload(StartUpload(0, 99, SIZE))).result == "ok"

    served(scenario)


def test_quantized_upload__stopped__leaves_its_buffer_alone() -> None:
    """It is quantized in place, by a thread. The learner captures the next contribution as soon as one is settled."""
    fragment = make_layout([TensorSpec("t", (12_000_000,), "float32")], 1).fragments[0]
    grid = Grid(fragment, "bf16")
    values = np.zeros(fragment.size, dtype=np.uint16)
    buffers: Any = SimpleNamespace(upload=lambda fragment: values.data.cast("B"), moved=lambda moved: None)

    async def run() -> int:
        uploads = Uploads(ConnectionPool(), buffers, [grid], [grid], lambda event: None)
        begun = 0
        for turn in range(20):
            values[:] = 0x3F81
            values[1::2] = 0x4100
            upload = asyncio.ensure_future(uploads.upload(StartUpload(0, turn + 1, grid.cuts[-1], bits=1)))
            await asyncio.sleep(0.001 * turn)
            while turn % 2 and values[0] == 0x3F81 and not upload.done():  # on a busy machine, the thread starts late
                await asyncio.wait([upload], timeout=0.001)
            uploads.stop(0, turn + 1)
            begun += bool(values[0] != 0x3F81)
            values[:] = 0x4001
            assert (await upload).result in ("unwanted", "broken")  # nothing listens there
            assert (values == 0x4001).all()
        return begun

    assert asyncio.run(run()) > 5


def test_beside__cancelled__ends_when_its_work_does() -> None:
    begun = threading.Event()
    goes_on = threading.Event()
    done = []

    def work() -> None:
        begun.set()
        done.append(goes_on.wait(LIMIT_S))

    async def run() -> None:
        running = asyncio.ensure_future(off_loop(work, 10**9))
        await asyncio.to_thread(begun.wait, LIMIT_S)
        for _ in range(3):
            running.cancel()
            await asyncio.sleep(0)
        assert not running.done()
        goes_on.set()
        with pytest.raises(asyncio.CancelledError):
            await running
        assert done == [True]

    asyncio.run(run())
