"""R16: a starting site must bring files, weights or batches that the run knows."""

from __future__ import annotations

import pytest

from atoll.errors import ConfigError, OtherDataError
from atoll.protocol.data_messages import UnreadableFile, names_in
from tests.support.corpus import Corpus, site_of
from tests.support.data_fleet import Fleet, Site
from tests.support.syncer_bench import restarted


def mix(web_files: range = range(12), web_weight: float = 0.7) -> list[Corpus]:
    return [Corpus("web", web_files, 400, web_weight), Corpus("code", range(8), 400, 0.3)]


def running_run() -> Fleet:
    fleet = Fleet()
    site_of(fleet, mix()).step()
    return fleet


@pytest.mark.parametrize(
    ("sources", "difference"),
    [
        (lambda: mix(range(11)), "a source lacks 1 of its 12 files"),
        (lambda: mix(range(14)), "2 of a source's 14 files are new"),
        (lambda: mix(web_weight=0.3), "a source is 0.5 of its mix instead of 0.7"),
        (lambda: mix()[:1], "a source is 1 of its mix instead of 0.7"),
    ],
)
def test_another_mix__is_refused_on_all_ranks__until_the_owner_confirms_it(sources, difference: str, clock) -> None:
    fleet = running_run()
    site = site_of(fleet, sources(), 2)
    for loop in site.loops:
        with pytest.raises(OtherDataError, match=difference):
            next(loop)
    site_of(fleet, mix()).step()
    fleet.confirm_data()
    site_of(fleet, sources()).step()
    with pytest.raises(OtherDataError):
        site_of(fleet, mix()).step()


def test_a_site_that_waives_the_comparison__needs_no_confirmation(clock) -> None:
    fleet = running_run()
    fleet.setup = {"verifies": False}
    site_of(fleet, mix(range(30))).step()


def test_unreadable_files__may_be_removed__and_no_others(clock) -> None:
    fleet = running_run()
    [site] = fleet.sites
    site.poll()
    requests = site.leader.requests
    last_file = names_in(requests.sources[0].names)[-1]
    requests.unreadable = (UnreadableFile(0, last_file, "web/11", "it is cut", is_damaged=True),)
    fleet.bench.receive_from(site.name, requests.request(0))
    restarted(fleet.bench)
    site_of(fleet, mix(range(11))).step()
    site_of(fleet, mix()).step()
    with pytest.raises(OtherDataError, match="lacks 1 of"):
        site_of(fleet, mix(range(10))).step()


def test_a_list_of_batches__is_divided_and_compared(clock) -> None:
    def batches(first: int = 0) -> list[list[int]]:
        return [[row] for row in range(first, first + 400)]

    fleet = Fleet(2)
    sites = [Site(fleet, batches) for _ in range(2)]
    rows = [row for _ in range(20) for site in sites for row in site.rows()]
    assert len(set(rows)) == len(rows)
    assert fleet.passes == pytest.approx(40 / 400)
    with pytest.raises(OtherDataError):
        Site(fleet, lambda: batches(1000)).step()
    with pytest.raises(ConfigError, match="rank 1 gets the same batches"):
        Site(Fleet(), batches, ranks=2).step()


def test_all_ranks__know_after_a_step_whether_the_data_is_divided(clock) -> None:
    for by, is_divided in [(None, True), ("seed", False)]:
        fleet = Fleet()
        fleet.by = by
        lists = iter([[[row] for row in range(first, first + 400)] for first in (0, 1000)])
        site = Site(fleet, lists.__next__, ranks=2)
        site.step()
        assert [rank.is_site_divided for rank in site.ranks] == [is_divided] * 2
