"""Updates on their way to a learner, from a real service: whole, and as differences (protocol R19)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from atoll.agent.machine.events import StartDownload
from atoll.protocol.messages import Version
from atoll.syncer.shard.versions import Published, Update
from atoll.tensors.hashing import identity, range_digests
from tests.support.agent_rig import GRID, SIZE, VALUES, Rig, served
from tests.support.payloads import NOISE, bf16, encoded


class Quantized:
    """Publishes a random walk at 2 bits, from version 1 on."""

    def __init__(self, rig: Rig) -> None:
        self._rig = rig
        self._n = 0
        self.update = Update(memoryview(bytes(SIZE)), "", b"")
        self.step()

    def step(self, count: int = 1, spoil: Callable[[bytes], bytes] = bytes) -> None:
        for _ in range(count):
            self._n += 1
            code, data = encoded(bf16(NOISE[self._n :][: SIZE // 2]), bytes(self.update.data), GRID, 2)
            digests = range_digests(data, GRID.cuts)
            chain = self.update.chain_with(memoryview(spoil(code)))
            new = self.update = Update(memoryview(data), identity(digests), b"".join(digests), chain[self._n == 1 :])
        self._rig.service.updates.publish(
            0, Published(Version(1, self._n), 1, new.data, new.hash, new.digests, {}, new.chain)
        )

    async def fetch(self, expected_bytes: int = SIZE // 7) -> float | None:
        """Return the bits per value that the download took; None if it failed."""
        rig = self._rig
        action = StartDownload(0, Version(1, self._n), 0, SIZE, coded_bytes=expected_bytes)
        before = rig.moved_bytes
        ended = await rig.downloads.download(action, lambda: None)
        assert not ended.hash_ok or rig.data == self.update.data
        return 16 * (rig.moved_bytes - before) / SIZE if ended.hash_ok else None


@pytest.mark.parametrize("expected_bytes", [1, SIZE])
def test_learner__catches_up_by_a_chain_of_differences__or_by_the_whole_fragment(expected_bytes: int) -> None:
    async def scenario(rig: Rig) -> None:
        syncer = Quantized(rig)
        assert await syncer.fetch() == 16
        for behind, bits in ((1, 2.15), (3, 6.45), (8, 16), (1, 2.15)):
            syncer.step(behind)
            assert await syncer.fetch(expected_bytes) == pytest.approx(bits, rel=0.02)
        assert await syncer.fetch() == 0

    served(scenario)


@pytest.mark.parametrize("fault", ["wrong base", "truncated", "garbage"])
def test_bad_difference__is_never_delivered__and_the_whole_fragment_follows(fault: str) -> None:
    async def scenario(rig: Rig) -> None:
        syncer = Quantized(rig)
        await syncer.fetch()
        if fault == "wrong base":
            rig.downloads._bases[0].data[0:2] = b"\x00\x50"
        syncer.step(spoil=lambda code: {"truncated": code[:-9], "garbage": code[::-1]}.get(fault, code))
        assert [await syncer.fetch(), await syncer.fetch()] == [None, 16]

    served(scenario)


def test_broken_chain__is_resumed() -> None:
    async def scenario(rig: Rig) -> None:
        syncer = Quantized(rig)
        await syncer.fetch()
        syncer.step(5)
        rig.midway = rig.reconnect
        rig.reconnect()  # a new connection asks for little at first
        assert await syncer.fetch() is None
        assert await syncer.fetch()
        assert rig.moved_bytes == SIZE + sum(len(each.code) for each in syncer.update.chain)

    served(scenario, connections=1)


@pytest.mark.parametrize("same", [True, False])
def test_version_0__is_not_downloaded_by_a_learner_that_holds_it(same: bool) -> None:
    async def scenario(rig: Rig) -> None:
        rig.publish(0)
        rig.data[-1] ^= not same
        assert await rig.fetch(0) == (0 if same else SIZE)

    served(scenario)


def test_download__keeps_its_version_while_a_newer_one_is_published() -> None:
    async def scenario(rig: Rig) -> None:
        rig.publish(1)
        rig.midway = lambda: rig.publish(2)
        assert await rig.fetch(1) == SIZE
        assert not rig.service.updates._pinned

    served(scenario, connections=1)


@pytest.mark.parametrize("forgotten", [False, True])
def test_broken_download__completes_its_version__unless_the_syncer_has_dropped_it(forgotten: bool) -> None:
    """If each attempt began with the newest version, a link that is cut every minute might never complete one."""

    async def scenario(rig: Rig) -> None:
        rig.publish(1)
        rig.midway = rig.reconnect
        assert (await rig.download(1)).version is None
        rig.publish(2)
        if forgotten:
            rig.service.updates._pinned.clear()
        assert (await rig.download(2)).version == Version(1, 1 + forgotten)
        assert rig.data == (VALUES + 1 + forgotten).tobytes()
        assert (rig.moved_bytes == SIZE) is not forgotten

    served(scenario, connections=1)


def test_damaged_range__is_fetched_again() -> None:
    async def scenario(rig: Rig) -> None:
        rig.publish(1)
        rig.midway = lambda: rig.data.__setitem__(0, rig.data[0] ^ 1)
        assert not (await rig.download(1)).hash_ok
        assert await rig.fetch(1) == GRID.cuts[1]

    served(scenario, connections=1)
