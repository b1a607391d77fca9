"""Sharing a data set, as the training loop sees it."""

from __future__ import annotations

import threading
from collections import Counter
from itertools import islice
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader

import atoll
from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases, ReaderSetup
from atoll.learner.data.permutation import rows_at
from atoll.learner.data.site_data import Answers, FollowerData, LeaderData
from atoll.learner.machine.lease_requests import REPEAT_NS, UNREACHABLE_NS
from atoll.learner.machine.shared_rows import SharedRows
from atoll.protocol.data_messages import ONLY_BLOCK, DataGranted, DataSet, Piece
from tests.support.corpus import STEP_S, train
from tests.support.data_fleet import WAIT_S, Fleet, Site
from tests.support.fixed_leases import ROWS, STEP_NS, Reader


@given(st.integers(1, 3000), st.integers(0, 2))
def test_permutation__has_every_row_once__and_another_order_in_each_epoch(rows: int, epoch: int) -> None:
    found = rows_at(epoch * rows, (epoch + 1) * rows, rows, "r")
    assert sorted(found) == list(range(rows))
    assert rows < 20 or (found != rows_at((epoch + 1) * rows, (epoch + 2) * rows, rows, "r")).any()
    middle = epoch * rows + rows // 2
    across = rows_at(middle, middle + rows, rows, "r")
    assert (across[: rows - rows // 2] == found[rows // 2 :]).all(), "the same, whichever part is asked for"


def atoll_sampler(reader: Leases, rows: int = ROWS) -> atoll.Sampler:
    own = atoll.Sampler(range(rows))
    # another test in this process may have used Accelerate
    own.leases = reader
    own.split_again = False
    return own


def loader_of(reader: Reader, **options: Any) -> DataLoader:
    return DataLoader(torch.arange(ROWS), batch_size=10, sampler=atoll_sampler(reader), **options)


@pytest.mark.parametrize("workers", [0, 2])
def test_read__is_what_the_loop_received__not_what_the_loader_holds_ready(workers: int) -> None:
    reader = Reader()
    seen = []
    for batch in islice(loader_of(reader, num_workers=workers), 20):
        seen += batch.tolist()
        reader.step()
    assert seen == rows_at(0, 200, ROWS, "r").tolist()
    assert reader.read == (200, 0)
    assert reader.rows.drawn == 200 + 2 * 10 * workers
    again = next(iter(loader_of(reader, num_workers=workers)))
    assert again.tolist() == rows_at(200, 210, ROWS, "r").tolist(), "a new pass goes on where the loop was"


def test_read__behind_a_loader_that_looks_one_batch_ahead__as_accelerate_does() -> None:
    reader = Reader()
    batches = iter(loader_of(reader))
    held = next(batches)
    for batch in islice(batches, 12):
        received = held
        held = batch
        reader.step()
    assert reader.read == (120, 0)
    assert received.tolist() == rows_at(110, 120, ROWS, "r").tolist()


def test_read__with_several_batches_for_each_step() -> None:
    reader = Reader()
    for number, _ in enumerate(islice(loader_of(reader, num_workers=2), 30)):
        if number % 3 == 2:
            reader.step()
    assert reader.read == (300, 0)


def test_without_a_lease__it_reads_on_far_from_the_others__until_a_new_one_comes() -> None:
    reader = Reader(leased=100)
    batches = iter(loader_of(reader))
    seen = []
    for _ in range(15):
        seen += next(batches).tolist()
        reader.step()
    assert seen[100:] == rows_at(500, 550, ROWS, "r").tolist(), "half an epoch from where the others are"
    assert reader.read == (100, 50)
    reader.lease(range(700, 900))
    assert next(batches).tolist() == rows_at(700, 710, ROWS, "r").tolist()
    reader.step()
    assert reader.read == (110, 50)


def test_ranks__divide_the_rows__and_get_the_same_number_of_batches() -> None:
    found = []
    for rank in range(3):
        reader = Reader(leased=125, rank=rank, ranks=3)
        batches = []
        for batch in islice(loader_of(reader), 6):
            batches += batch.tolist()
            reader.step()
        found.append(batches)
        assert sum(reader.read) == 180, "rank 0 reports the rows of all"
    order = np.stack(found, axis=1).reshape(-1)
    assert order[:125].tolist() == rows_at(0, 125, ROWS, "r").tolist()


def granted(number: int, start: int, stop: int) -> DataGranted:
    return DataGranted(number, ((Piece(1, 0, ONLY_BLOCK, start, stop),),))


def test_request__comes_before_the_rows_end__and_again_if_nobody_answers() -> None:
    reader = Reader(leased=[])
    assert reader.next_request(0) is None, "this learner shares no data"
    feed = reader.open_rows(DataSet(ROWS), is_uneven=False)
    reader.rows.first_rows = 64
    first = reader.next_request(0)
    [want] = first.wants
    assert (first.number, want.wanted_rows, want.lead_parts) == (1, 64, 1)
    assert reader.next_request(REPEAT_NS - 1) is None
    assert reader.next_request(REPEAT_NS) == first
    reader.receive(granted(1, 0, 64))
    reader.receive(granted(1, 0, 64))
    positions = feed.positions()
    for step in range(4):
        assert list(islice(positions, 8)) == list(range(8 * step, 8 * step + 8))
        feed.report_drawn()
        reader.step()
    second = reader.next_request(5 * STEP_NS)
    [want] = second.wants
    assert (second.number, want.lead_parts, want.wanted_rows) == (2, 40, 4800), "half a second and a minute of work"
    assert [piece.offset for piece in second.read] == [32]
    assert next(islice(positions, 32, None)) >= ROWS // 2, "an answer that comes twice counts once"


def test_new_session__drops_the_old_lease__because_the_run_leases_it_again() -> None:
    reader = Reader(leased=100)
    batches = iter(loader_of(reader))
    for _ in range(3):
        next(batches)
        reader.step()
    reader.begin_session()
    asked = reader.next_request(reader.now_ns)
    assert (asked.number, len(asked.sources), asked.read) == (1, 1, ())
    reader.receive(granted(1, 700, 800))
    assert next(batches).tolist() == rows_at(700, 710, ROWS, "r").tolist()
    reader.step()
    assert reader.read == (10, 0)


def test_learners_that_are_offline_together__read_different_rows() -> None:
    found = []
    for start in range(0, 4000, 1000):
        reader = Reader([range(start, start + 1000)])
        found += islice(atoll_sampler(reader, 10**6), 5000)
    assert len(set(found)) == len(found)


def test_sampler__without_rows__says_so() -> None:
    with pytest.raises(ConfigError, match="has no rows"):
        atoll.Sampler([])


def test_sampler__of_a_data_set_that_others_do_not_have__raises_what_the_syncer_said() -> None:
    fleet = Fleet(2)
    Site(fleet, lambda: DataLoader(range(300), 10)).step()
    with pytest.raises(ConfigError, match=r"s1 has other data than the run \(400 rows instead of 300\)"):
        Site(fleet, lambda: DataLoader(range(400), 10)).step()


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(("epoch_steps", "batch_size"), [(40, 32), (200, 256)])
@pytest.mark.parametrize(("is_bare", "ranks", "peers"), [(False, 1, 1), (True, 1, 1), (True, 3, 1), (True, 1, 2)])
def test_sampler__behind_workers__draws_only_leased_rows(epoch_steps, batch_size, is_bare, ranks, peers) -> None:
    fleet = Fleet(2)
    Site(fleet, list)  # It reads nothing, but halves the other site's leases.
    site = Site(fleet, list, ranks, peers)
    rows = 2 * epoch_steps * batch_size * ranks
    loaders = [
        DataLoader(range(rows), batch_size, sampler=atoll_sampler(data, rows), num_workers=1, prefetch_factor=8)
        for data in site.ranks
    ]
    site.read(iter(loaders).__next__)
    if is_bare:
        site.loops = [(batch for batch in loader) for loader in loaders]
    trained = site.rows(steps=20)
    site.close()
    assert site.leader.requests.unleased_samples == 0
    assert set(Counter(trained).values()) == {peers}


def bare_site(fleet: Fleet, batch_sizes: list[int], rows: int) -> Site:
    """Return a site whose ranks loop directly over loaders with these batch sizes."""
    site = Site(fleet, list, len(batch_sizes))
    pairs = zip(site.ranks, batch_sizes, strict=True)
    loaders = [DataLoader(range(rows), size, sampler=atoll_sampler(data, rows)) for data, size in pairs]
    site.loops = [(batch for batch in loader) for loader in loaders]
    return site


@pytest.mark.usefixtures("clock")
def test_a_rank_that_draws_far_ahead_of_rank_0__gets_its_leases() -> None:
    site = bare_site(Fleet(), [4, 3000], rows=100_000)
    rows = site.rows()
    assert rows[:4] == rows_at(0, 8, 100_000, "r")[::2].tolist()
    assert rows[4:] == rows_at(0, 6000, 100_000, "r")[1::2].tolist()


def test_ranks__wait_once_in_an_outage__and_still_divide_the_rows(clock) -> None:
    site = bare_site(Fleet(), [50] * 3, rows=10**6)
    rows = train([site], 3, clock)
    site.is_online = False
    began_s = clock.s
    rows += train([site], 100, clock)
    assert clock.s - began_s - 100 * STEP_S <= UNREACHABLE_NS / 1e9 + WAIT_S
    assert site.leader.requests.unleased_samples > 0
    site.is_online = True
    rows += train([site], 100, clock)
    assert len(set(map(int, rows))) == len(rows)


def test_passes_of_one_step__do_not_repeat_the_same_batch() -> None:
    reader = Reader()
    seen = []
    loader = loader_of(reader)
    for _ in range(5):
        for batch in islice(loader, 2):  # each step accumulates two batches
            seen += batch.tolist()
        reader.step()
    assert seen == rows_at(0, 100, ROWS, "r").tolist()


def test_loader_that_prefetches_much_more_than_the_first_lease__starts_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    reader = Reader(leased=1)
    calls = []
    at = SharedRows.segment_from
    monkeypatch.setattr(SharedRows, "segment_from", lambda rows, index: calls.append(index) or at(rows, index))
    list(islice(atoll_sampler(reader), 50 * ROWS))
    assert len(calls) < 200


def test_two_passes_at_once__go_on_where_the_faster_one_is() -> None:
    reader = Reader()
    slow = iter(atoll_sampler(reader))
    fast = iter(atoll_sampler(reader))
    next(slow)
    for _ in range(300):
        list(islice(fast, 10))
        reader.step()
    assert len(list(islice(slow, 2 * ROWS))) == 2 * ROWS


def test_two_data_sets_at_once__are_an_error_that_says_so() -> None:
    reader = Reader()
    next(first := iter(atoll_sampler(reader)))
    next(iter(atoll_sampler(reader, 7)))
    with pytest.raises(ConfigError, match="one data set at a time"):
        next(first)


def test_ranks__begin_a_new_session_at_the_same_row() -> None:
    leader = LeaderData(ReaderSetup(), SimpleNamespace(lock=threading.RLock(), send=lambda _: None))
    leader.send_first = lambda *_: None
    leader._wait_for_first_leases = lambda *_: leader.poll()
    follower = FollowerData(ReaderSetup(rank=1, ranks=2), lambda: (Answers(), ROWS))
    for leases in (leader, follower):
        leases.open_rows(DataSet(ROWS), is_uneven=False)
    leader.receive(granted(1, 0, 100))
    follower.follow(leader.take_answers())
    leader.rows.drawn = 20
    follower.rows.drawn = 30
    leader.begin_session()
    leader.poll()
    leader.receive(granted(1, 500, 600))
    follower.follow(leader.take_answers())
    for leases in (leader, follower):
        assert [leases.rows.segment_from(index).positions for index in (0, 20)] == [range(20), range(500, 600)]
