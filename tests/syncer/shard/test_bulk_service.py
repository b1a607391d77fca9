"""Pieces in any order, and requests that no honest learner sends (R26)."""

from __future__ import annotations

import asyncio
import itertools
import random
from typing import Any

import grpc
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.network.pool import BrokenError
from atoll.protocol.bulk_messages import ANSWER, Chunk, DownloadPiece, OpenTransfer, Request, UploadPiece, UploadState
from atoll.protocol.channel import BULK_BYTES_MAX
from atoll.protocol.codec import encode
from atoll.protocol.messages import SessionId, Version
from atoll.syncer.shard import bulk_service, waits
from atoll.tensors.hashing import identity, payload_identity, range_digests
from tests.support.agent_rig import GRID, SESSION, SIZE, VALUES, Rig, served
from tests.support.payloads import encoded

DATA = VALUES.tobytes()
SEAL = b"".join(range_digests(DATA, GRID.cuts))


async def send(rig: Rig, start: int = 0, stop: int = 0, data: bytes = DATA) -> UploadState:
    piece = UploadPiece(0, 1, 0, start, Chunk(memoryview(data)[start:stop]), SEAL if stop == SIZE else b"")
    state = (await rig.pool.ask(Request(piece))).upload
    assert state is not None
    return state


@given(st.integers(0, 2**32))
@settings(max_examples=8)
def test_pieces__in_any_order_and_some_twice__make_one_contribution(seed: int) -> None:
    chance = random.Random(seed)
    pieces = list(itertools.pairwise(sorted({0, SIZE // 2, SIZE, *(chance.randrange(SIZE) for _ in range(20))})))
    pieces += chance.sample(pieces, 5)
    chance.shuffle(pieces)

    async def scenario(rig: Rig) -> None:
        rig.accept(1)
        await asyncio.gather(*(send(rig, *piece) for piece in pieces))
        [(arrival, inspected)] = rig.complete
        assert len(inspected) == len(GRID)
        assert identity(each.digest for each in inspected) == payload_identity(DATA, GRID.cuts)
        assert bytes(arrival.payload) == DATA

    served(scenario)


def test_lost_and_damaged_pieces__are_missing__and_never_merged() -> None:
    async def scenario(rig: Rig) -> None:
        rig.accept(1)
        for piece in ((0, 700), (900, GRID.cuts[1]), (GRID.cuts[1], SIZE)):
            assert not (await send(rig, *piece)).complete
        assert (await send(rig)).missing == ((700, 900),)
        assert not (await send(rig, 700, 900, bytes(SIZE))).complete
        assert (await send(rig)).missing == ((0, GRID.cuts[1]),)
        assert not rig.complete
        assert (await send(rig, 0, GRID.cuts[1])).complete
        assert rig.complete[0][1]

    served(scenario)


def upload(start: int, size_bytes: int, coded_bytes: int = 0, seal: bytes = b"") -> Request:
    return Request(UploadPiece(0, 1, 0, start, Chunk(memoryview(bytes(size_bytes))), seal, coded_bytes))


def download(start: int, size_bytes: int) -> Request:
    return Request(download=DownloadPiece(0, Version(1, 1), size_bytes, start))


@pytest.mark.parametrize("code", [bytes(100), encoded(DATA, None, GRID, 1)[0]], ids=["garbage", "other values"])
def test_bad_code__is_requested_again__and_then_reported_as_damaged(code: bytes) -> None:
    async def scenario(rig: Rig) -> None:
        rig.accept(1)
        for _ in range(3):
            assert (await rig.pool.ask(upload(0, 0, len(code)))).upload.missing == ((0, len(code)),)
            await rig.pool.ask(Request(UploadPiece(0, 1, 0, 0, Chunk(memoryview(code)), SEAL, len(code))))
        assert [inspected for _, inspected in rig.complete] == [()]

    served(scenario)


def test_download__is_cut_short_at_its_end() -> None:
    async def scenario(rig: Rig) -> None:
        rig.publish(1)
        answers = [await rig.pool.ask(download(start, 10)) for start in (SIZE - 3, SIZE, 2**62)]
        assert [len(answer.chunk.data) for answer in answers] == [3, 0, 0]

    served(scenario)


def test_impossible_requests__end_the_stream_with_the_reason() -> None:
    async def scenario(rig: Rig) -> None:
        rig.accept(1)
        rig.publish(1)
        for request, reason in (
            (upload(SIZE - 5, 10), f"longer than the {SIZE} bytes"),
            (upload(2**62, 10), f"longer than the {SIZE} bytes"),
            (upload(0, 10, 9), "longer than the 9 bytes"),
            (upload(0, 10, SIZE), "does not fit this upload"),
            (upload(0, 10, 2**62), "does not fit this upload"),
            (upload(0, 10, seal=b"short"), "the seal has 5 bytes"),
            (download(0, 2**30), "size_bytes"),
        ):
            with pytest.raises(BrokenError, match=reason):
                await rig.pool.ask(request)
        async with grpc.aio.insecure_channel(rig.address) as channel:
            call, _ = await open_stream(channel, SESSION)
            await call.write(bytes(BULK_BYTES_MAX + 1))
            assert f"at most {BULK_BYTES_MAX}" in await call.details()

    served(scenario, connections=1)


def test_crumbs__are_refused_before_they_take_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_service, "INTERVALS_MAX", 10)

    async def scenario(rig: Rig) -> None:
        rig.accept(1)
        for start in range(0, 20, 2):
            await send(rig, start, start + 1)
        with pytest.raises(BrokenError, match="more than 10 separate pieces"):
            await send(rig, 30, 31)

    served(scenario)


def test_transfer_that_was_never_announced__blocks_its_connection_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(rig: Rig) -> None:
        for wait_s in (0.01, 3600.0):
            monkeypatch.setattr(waits, "ACCEPT_WAIT_S", wait_s)
            assert (await send(rig, 0, 10)).unwanted
        for wait_s in (0.01, 3600.0):
            monkeypatch.setattr(waits, "ACCEPT_WAIT_S", wait_s)
            assert (await rig.pool.ask(download(0, 2))).download is None

    served(scenario)


async def open_stream(channel: grpc.aio.Channel, session: SessionId) -> tuple[Any, int]:
    call = channel.stream_stream("/atoll.Bulk/Transfer")()
    await call.write(encode(OpenTransfer("r", session)))
    return call, ANSWER.read(await call.read()).connections_max


def test_connections__are_shared_evenly__and_a_greedy_learner_loses_its_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_service, "CONNECTIONS_TOTAL", 8)

    async def scenario(rig: Rig) -> None:
        await rig.pool.ask(Request())
        assert rig.pool.flow.connections.wanted == 4
        rig.service.sessions.opened(greedy := SessionId("greedy", 2))
        async with grpc.aio.insecure_channel(rig.address) as channel:
            streams = [await open_stream(channel, greedy) for _ in range(10)]
            assert {share for _, share in streams} == {2}
            assert [await call.code() for call, _ in streams[:2]] == [grpc.StatusCode.RESOURCE_EXHAUSTED] * 2
            assert not any(call.done() for call, _ in streams[2:])
            await rig.pool.ask(Request())
            assert rig.pool.flow.connections.wanted == 2

    served(scenario, connections=6)


def test_many_requests__leave_turns_of_the_loop_to_others__and_report_the_overload(monkeypatch) -> None:
    """With 256 busy learners, the syncer accepted no new connection for 30 seconds."""
    monkeypatch.setattr(bulk_service, "OVERLOAD_NS", 0)

    async def scenario(rig: Rig) -> None:
        answers = [asyncio.create_task(rig.service._handle(SESSION, encode(Request()))) for _ in range(50)]
        await asyncio.sleep(0)
        assert sum(each.done() for each in answers) == bulk_service.REQUESTS_PER_TURN
        first, *_, last = map(ANSWER.read, await asyncio.gather(*answers))
        assert (first.overloaded, last.overloaded) == (False, True)

    served(scenario)
