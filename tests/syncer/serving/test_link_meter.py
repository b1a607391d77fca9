"""Tests the syncer's measurement of its link."""

from __future__ import annotations

import asyncio

import grpc

from atoll.syncer.serving.link_meter import STREAMS_MAX, LinkMeter


class Refused(Exception):
    """A call was aborted."""


class Call:
    """A call that sends nothing and waits."""

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise Refused(code, details)

    async def read(self) -> None:
        await asyncio.Event().wait()


def test_more_streams_than_allowed__are_refused__until_one_leaves() -> None:
    async def main() -> None:
        meter = LinkMeter()
        call = Call()
        waiting = [asyncio.create_task(meter.measure(None, call)) for _ in range(STREAMS_MAX)]
        await asyncio.sleep(0)
        further = asyncio.create_task(meter.measure(None, call))
        done, _ = await asyncio.wait([further], timeout=10)
        assert done
        assert isinstance(further.exception(), Refused)
        waiting.pop().cancel()
        await asyncio.sleep(0)
        further = asyncio.create_task(meter.measure(None, call))
        await asyncio.sleep(0)
        assert not further.done()
        for task in (*waiting, further):
            task.cancel()
        await asyncio.gather(*waiting, further, return_exceptions=True)

    asyncio.run(main())
