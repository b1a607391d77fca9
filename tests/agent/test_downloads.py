"""Updates on their way to a learner, from a real service: whole, and as differences (protocol R19)."""

from __future__ import annotations

import pytest

from atoll.agent import downloads
from atoll.protocol.messages import Version
from tests.agent.rig import GRID, SIZE, VALUES, Rig, served


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every link counts as slow."""
    monkeypatch.setattr(downloads, "SLOW_NS", 0)
    monkeypatch.setattr(downloads, "DIFFERENCES_BELOW_BYTES_PER_S", 1e18)
    monkeypatch.setattr(downloads, "SURELY_SLOW_BYTES_PER_S", 1e18)


@pytest.mark.usefixtures("slow")
def test_slow_link__the_next_version_and_the_same_once_more__come_as_differences() -> None:
    async def scenario(rig: Rig) -> None:
        rig.publish(1)
        assert await rig.fetch(1) == SIZE
        rig.publish(2)
        assert await rig.fetch(2) == SIZE  # the service did not know that versions before would be needed
        rig.publish(3)
        assert await rig.fetch(3) < SIZE / 100
        assert await rig.fetch(3) < SIZE / 100  # its other shard has failed, or its session was forgotten

    served(scenario)


def test_download__keeps_its_version_while_a_newer_one_is_published() -> None:
    async def scenario(rig: Rig) -> None:
        rig.publish(1)
        rig.midway = lambda: rig.publish(2)
        assert await rig.fetch(1) == SIZE
        assert not rig.service._pinned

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
            rig.service._pinned.clear()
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


def test_link__fast_again__updates_come_whole_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """What differences take does not tell: on a fast link it is the time of the processors."""
    monkeypatch.setattr(downloads, "DIFFERENCES_IN_A_ROW", 3)

    async def scenario(rig: Rig) -> None:
        with monkeypatch.context() as slow:
            slow.setattr(downloads, "SLOW_NS", 0)
            slow.setattr(downloads, "DIFFERENCES_BELOW_BYTES_PER_S", 1e18)
            for n in (1, 2):
                rig.publish(n)
                await rig.fetch(n)
        monkeypatch.setattr(downloads, "SURELY_SLOW_BYTES_PER_S", 0.0)
        monkeypatch.setattr(downloads, "SLOW_NS", 10**18)
        whole = []
        for n in range(3, 9):
            rig.publish(n)
            whole.append(await rig.fetch(n) == SIZE)
        assert whole == [False, False, False, True, True, True]

    served(scenario)
