"""Uploads as they come in: in any cut, interrupted, damaged on their way (R26)."""

from __future__ import annotations

import asyncio
import random
import threading
import time

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.common.thread_pool import ThreadPool
from atoll.protocol.messages import ContributionId, SessionId
from atoll.syncer.shard import arrivals
from atoll.syncer.shard.arrivals import Arrival
from atoll.tensors.hashing import identity, payload_identity, range_digests
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import Grid

KEY = ContributionId(SessionId("a", 1), 0, 1)
SPECS = [TensorSpec(f"t{i}", (n,), "float32") for i, n in enumerate((900_000, 300_000, 5, 800_000))]
GRID = Grid(make_layout(SPECS, 1).fragments[0], "bf16")
DATA = np.random.default_rng(0).integers(0, 0x3F80, GRID.cuts[-1] // 2, dtype=np.uint16).tobytes()
DIGESTS = range_digests(DATA, GRID.cuts)


async def send(arrival: Arrival, data: bytes, chance: random.Random, pool: ThreadPool) -> None:
    """What is missing, in chunks of any size."""
    arrival.seal = arrival.seal or b"".join(DIGESTS)
    while gaps := list(arrival.cover.gaps(0, len(data))):
        start, stop = chance.choice(gaps)
        stop = min(stop, start + chance.choice((1, 1000, 200_001, 1_500_000)))
        await arrival.store(start, memoryview(data)[start:stop], pool)


@given(st.integers(0, 2**32))
@settings(max_examples=15, deadline=None)
def test_in_any_cut_and_interrupted__it_is_the_same_contribution(seed: int) -> None:
    chance = random.Random(seed)

    async def run() -> None:
        arrival = Arrival(KEY, None, GRID, "bf16")
        pool = ThreadPool(2)
        start = chance.randrange(len(DATA))
        await arrival.store(start, memoryview(DATA)[start : chance.randrange(len(DATA))], pool)
        await send(arrival, DATA, chance, pool)
        looked = await arrival.check(pool)
        assert looked is not None
        assert len(looked) == len(GRID)
        assert identity(each.digest for each in looked) == payload_identity(DATA, GRID.cuts)
        pool.close()

    asyncio.run(run())


@pytest.mark.parametrize("bad", range(len(GRID)))
def test_a_damaged_range__is_asked_for_again__and_never_merged(bad: int) -> None:
    bent = bytearray(DATA)
    bent[GRID.cuts[bad]] ^= 1

    async def run() -> None:
        arrival = Arrival(KEY, None, GRID, "bf16")
        pool = ThreadPool(2)
        await send(arrival, bytes(bent), random.Random(0), pool)
        assert await arrival.check(pool) is None
        assert list(arrival.cover.gaps(0, len(DATA))) == [GRID.cuts[bad : bad + 2]], "the other ranges are kept"
        await send(arrival, DATA, random.Random(1), pool)
        assert await arrival.check(pool)
        pool.close()

    asyncio.run(run())


def test_bytes_that_never_match__are_given_up() -> None:
    async def run() -> list[object]:
        arrival = Arrival(KEY, None, GRID, "bf16")
        pool = ThreadPool(2)
        answers = []
        arrival.seal = b"x" * 16 * len(GRID)
        for _ in range(arrivals.DAMAGED_MAX):
            await send(arrival, DATA, random.Random(0), pool)
            answers.append(await arrival.check(pool))
        pool.close()
        return answers

    assert asyncio.run(run()) == [None] * (arrivals.DAMAGED_MAX - 1) + [()]


def test_a_late_piece__changes_no_byte_that_has_arrived() -> None:
    async def run() -> None:
        arrival = Arrival(KEY, None, GRID, "bf16")
        pool = ThreadPool(2)
        await send(arrival, DATA, random.Random(0), pool)
        await arrival.store(0, memoryview(bytes(len(DATA))), pool)
        assert [bool(each) for each in await asyncio.gather(arrival.check(pool), arrival.check(pool))] == [True, False]
        assert bytes(arrival.payload) == DATA
        pool.close()

    asyncio.run(run())


def held(pool: ThreadPool) -> threading.Event:
    """The only thread of the crew is busy until this is set."""
    free = threading.Event()
    pool.begin(free.wait)
    return free


def test_a_connection_that_breaks_while_digests_are_compared__takes_nothing_with_it() -> None:
    async def run() -> None:
        arrival = Arrival(KEY, None, GRID, "bf16", seal=b"".join(DIGESTS))
        pool = ThreadPool(1)
        await arrival.store(0, memoryview(DATA)[:-2], pool)
        free = held(pool)
        await arrival.store(len(DATA) - 2, memoryview(DATA)[-2:], pool)
        checked = asyncio.create_task(arrival.check(pool))
        await asyncio.sleep(0)
        checked.cancel()
        await asyncio.wait({checked})
        free.set()
        assert await arrival.check(pool), "the next call seals what the broken one had sent"
        pool.close()

    asyncio.run(run())


def test_a_call_that_is_cancelled_while_its_bytes_are_copied__changes_none_of_the_next_call() -> None:
    async def run() -> None:
        arrival = Arrival(KEY, None, GRID, "bf16", seal=b"".join(DIGESTS))
        pool = ThreadPool(1)
        free = held(pool)
        first = asyncio.create_task(arrival.store(0, memoryview(bytes(len(DATA))), pool))
        await asyncio.sleep(0.01)
        first.cancel()
        second = asyncio.create_task(arrival.store(0, memoryview(DATA), pool))
        await asyncio.sleep(0.01)
        assert not first.done(), "its thread may still write"
        free.set()
        await asyncio.wait({first, second})
        assert await arrival.check(pool)
        assert bytes(arrival.payload.data) == DATA
        pool.close()

    asyncio.run(run())


def test_crew__waits_for_those_under_way_when_one_fails__and_lets_others_in_between() -> None:
    pool = ThreadPool(2)
    ended = []

    def work(item: int) -> int:
        if item == 0:
            raise OSError("full")
        time.sleep(0.05)  # a map that waits passes at any speed; one that does not is back before this ends
        ended.append(item)
        return item

    with pytest.raises(OSError, match="full"):
        pool.map(work, range(100))
    count = len(ended)
    pool.close()  # closing waits for all work in progress
    assert len(ended) == count < 10
    pool = ThreadPool(2)
    assert pool.map(work, range(1, 6)) == [1, 2, 3, 4, 5]
    pool.close()
