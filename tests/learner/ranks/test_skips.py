"""A rank that has skipped a stream's batches waits for the others on Atoll's links, and not in a collective."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from unittest.mock import Mock

import pytest

from atoll.learner.data.rank_data import RankData
from atoll.learner.pytorch.data.numbered_stream import SKIP_TOGETHER_BATCHES
from atoll.learner.ranks import skips
from atoll.learner.ranks.feed_links import connect_follower, connect_leader
from atoll.learner.ranks.messages import RankSocket, ScriptFailed, Skipping
from atoll.learner.ranks.skips import SiteSkips
from atoll.testing.waiting import wait_for
from tests.support.paths import SCRIPTS
from tests.support.real_runs import address_of

RANKS = 3
WAIT_S = 30


class Site:
    """The data of three ranks, on real links."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.ranks = [RankData() for _ in range(RANKS)]
        self.may_end = threading.Event()
        self._pool = pool
        pairs = {rank: socket.socketpair() for rank in range(1, RANKS)}
        self.links = {rank: RankSocket(pair[1]) for rank, pair in pairs.items()}
        self.leader_links = {rank: RankSocket(pair[0]) for rank, pair in pairs.items()}
        self.reading = connect_leader(self.ranks[0], self.leader_links, Mock())
        for rank, link in self.links.items():
            connect_follower(self.ranks[rank], link, rank)

    def skip(self, rank: int, *, is_slow: bool = False):
        def work() -> None:
            with self.ranks[rank].skipping():
                assert not is_slow or self.may_end.wait(WAIT_S)

        return self._pool.submit(work)


@pytest.fixture
def reports(monkeypatch) -> list[Skipping]:
    """All that rank 0 has recorded."""
    recorded = []
    record = SiteSkips.record
    monkeypatch.setattr(SiteSkips, "record", lambda own, report: (record(own, report), recorded.append(report))[0])
    return recorded


@pytest.fixture
def site() -> Iterator[Site]:
    with ThreadPoolExecutor(RANKS) as pool:
        made = Site(pool)
        yield made
        made.may_end.set()
        for link in made.links.values():
            link.close()
    made.reading.result(WAIT_S)
    for link in made.leader_links.values():
        link.close()


@pytest.mark.parametrize("slow_rank", [0, 2])
def test_fast_ranks__wait_for_the_slow_one__and_show_activity(site, reports, monkeypatch, slow_rank: int) -> None:
    monkeypatch.setattr(skips, "ACTIVITY_EVERY_S", 0.01)
    monkeypatch.setattr(skips, "ActivityReporter", Mock())
    for _ in range(2):
        reports.clear()
        site.may_end.clear()
        slow = site.skip(slow_rank, is_slow=True)
        wait_for(lambda: reports, "the slow rank's report")
        fast = [site.skip(rank) for rank in range(RANKS) if rank != slow_rank]
        assert not wait(fast, 0.2).done
        site.may_end.set()
        for future in (slow, *fast):
            future.result(WAIT_S)
    assert skips.ActivityReporter().report.called


def test_late_rank__begins_its_skip_beside_the_others__and_is_awaited() -> None:
    site_skips = SiteSkips()
    assert site_skips.record(Skipping(0, has_ended=False, is_opening=False)) == ()
    assert site_skips.record(Skipping(1, has_ended=False, is_opening=True)) == ()
    assert site_skips.record(Skipping(1, has_ended=True, is_opening=True)) == (1,)
    assert site_skips.record(Skipping(1, has_ended=False, is_opening=False)) == ()
    assert site_skips.record(Skipping(0, has_ended=True, is_opening=False)) == ()
    assert site_skips.record(Skipping(1, has_ended=True, is_opening=False)) == (0, 1)


def test_ranks_that_open_a_stream_together__begin_their_skips_together() -> None:
    site_skips = SiteSkips()
    for rank in (0, 1):
        site_skips.record(Skipping(rank, has_ended=False, is_opening=True))
    assert site_skips.record(Skipping(0, has_ended=True, is_opening=True)) == ()
    assert site_skips.record(Skipping(1, has_ended=True, is_opening=True)) == (0, 1)


@pytest.mark.parametrize("rank", [0, 1])
def test_rank_without_a_loader__is_not_awaited(site, rank: int) -> None:
    site.skip(rank).result(WAIT_S)


@pytest.mark.parametrize("end", ["is killed", "fails", "fails in its loader"])
def test_slow_rank_that_ends__lets_the_others_go(site, reports, end: str) -> None:
    block = site.ranks[2].skipping()
    block.__enter__()
    wait_for(lambda: reports, "the slow rank's report")
    others = [site.skip(0), site.skip(1)]
    if end == "is killed":
        site.links[2].close()
    elif end == "fails":
        wait_for(lambda: len(reports) == 5, "the others' reports")
        site.links[2].send(ScriptFailed(2, "KeyError"))
    else:
        assert not block.__exit__(KeyError, KeyError(), None)
    assert not wait(others, WAIT_S).not_done


def test_rank_whose_leader_is_gone__goes_on(site, reports) -> None:
    site.skip(0, is_slow=True)
    wait_for(lambda: reports, "rank 0's report")
    follower = site.skip(1)
    site.leader_links[1].sock.shutdown(socket.SHUT_RDWR)
    follower.result(WAIT_S)


@pytest.mark.slow
def test_site_that_starts_late__gives_no_rank_a_batch_while_another_skips(start, start_python, tmp_path) -> None:
    address = address_of(start("syncer", settings={"steps": 10_000, "interval": 8, "fragments": 2}))

    def train(steps: int, read_s: float) -> list[dict[str, float]]:
        folder = tmp_path / str(steps)
        folder.mkdir()
        arguments = (str(folder), str(steps), str(read_s))
        ranks = [start_python(str(SCRIPTS / "slow_stream.py"), rank, *arguments, ATOLL_JOIN=address) for rank in "01"]
        outputs = [rank.communicate(timeout=200)[0] for rank in ranks]
        assert [rank.returncode for rank in ranks] == [0, 0], outputs
        return [json.loads(next(line for line in output.splitlines() if line.startswith("{"))) for output in outputs]

    train(3 * SKIP_TOGETHER_BATCHES, read_s=0.0)
    fast, slow = train(0, read_s=0.02)
    assert fast["number"] > 2 * SKIP_TOGETHER_BATCHES, "the site has skipped too little"
    assert fast["received_s"] > slow["read_s"] - 1.0
