"""R48 at real size: eight sites of 64 ranks lease files through the real code. A sample stands for many tokens."""

from __future__ import annotations

import itertools
from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import atoll
from atoll.errors import ConfigError
from atoll.learner.data import file_stream
from atoll.learner.data.sources import Slice, names_of
from atoll.protocol.data_messages import PARTS
from tests.support.corpus import STEP_S, Corpus, repeats, site_of, train
from tests.support.data_fleet import Fleet, Site
from tests.support.syncer_bench import back, restarted

READ_TWICE = pytest.mark.xfail(reason="readers that share a file all read the whole of it", strict=True)


@pytest.mark.parametrize(("count", "ranks"), [(2, 4), pytest.param(8, 64, marks=pytest.mark.slow)])
def test_a_mix_of_large_files__is_read_once__in_whole_files(count: int, ranks: int, clock) -> None:
    readers = count * ranks
    steps = 400
    web = Corpus("web", range(5 * readers), 640, 0.3)
    books = Corpus("books", range(3 * readers), 640, 0.5)
    sources = [web, books, Corpus("tiny", range(2), 20, 0.2)]
    fleet = Fleet(count)
    sites = [site_of(fleet, sources, ranks) for _ in range(count)]
    samples = train(sites, steps // 2, clock)
    early_waits = fleet.waits
    samples += train(sites, steps // 2, clock)
    for source in sources:
        own = [each for each in samples if each[0] == source.name]
        assert len(own) / len(samples) == pytest.approx(source.weight, abs=0.02)
        if source.name != "tiny":
            print(f"{source.name}: {repeats(own):.2%} repeats, read {source.read / len(own):.2f} times")
            assert repeats(own) < 0.01
            assert source.read / len(own) <= 1.2
    assert len({file for name, file, _ in train(sites[:1], 4, clock) if name == "web"}) >= 0.9 * ranks
    assert fleet.waits - early_waits <= readers / 10, "a reader of the tiny source waits only until it knows its need"


@pytest.mark.slow
@pytest.mark.parametrize("files_per_rank", [pytest.param(1.5, marks=READ_TWICE), 2.3, 10.5])
def test_whole_epochs__read_little_more_than_they_train_on(files_per_rank: float, clock) -> None:
    corpus = Corpus("web", range(round(512 * files_per_rank)), 640)
    fleet = Fleet(8)
    sites = [site_of(fleet, [corpus], 64) for _ in range(8)]
    epoch_steps = sum(map(corpus.length, range(len(corpus.labels)))) // (512 * 8)
    first = train(sites, round(0.9 * epoch_steps), clock)
    trained = len(first) + len(train(sites, round(1.2 * epoch_steps), clock))
    print(f"{files_per_rank} files per rank: {repeats(first):.2%} repeats, read {corpus.read / trained:.2f} times")
    assert (corpus.read / trained <= 1.2, repeats(first) < 0.01, fleet.waits) == (True, True, 0)


@pytest.mark.parametrize("files", [1, 3, 9, 11])
def test_few_files__are_divided__so_that_nothing_repeats_before_the_end(files: int, clock) -> None:
    corpus = Corpus("web", range(files), 16_000 // files)
    fleet = Fleet(2)
    sites = [site_of(fleet, [corpus], 4) for _ in range(2)]
    assert repeats(train(sites, int(0.9 * sum(map(corpus.length, range(files))) / 64), clock)) < 0.01


def test_a_kill__repeats_at_most_a_minute__and_skips_nothing(clock) -> None:
    corpus = Corpus("web", range(40), 100_000)
    fleet = Fleet()
    before = train([site := site_of(fleet, [corpus], 4)], 1000, clock)
    site.kill()
    samples = before + train([site_of(fleet, [corpus], 4)], 100, clock)
    assert len(samples) - len(set(samples)) <= 4 * 8 * 60 / STEP_S
    counts = Counter(file for _, file, _ in set(samples))
    assert (len(counts), all(index < counts[file] for _, file, index in samples)) == (4, True)


def test_files_that_stay__keep_their_position__when_the_owner_changes_the_data(clock) -> None:
    old = Corpus("web", range(20), 400)
    new = Corpus("web", range(5, 30), 400, 0.9)
    fleet = Fleet(2)
    sites = [site_of(fleet, [old]) for _ in range(2)]
    samples = train(sites, 200, clock)
    for site in sites:
        site.kill()
    fleet.confirm_data()
    samples += train([site_of(fleet, [Corpus("code", range(8), 400, 0.1), new]) for _ in range(2)], 300, clock)
    assert repeats(samples) < 0.02
    assert {f"web/{file}" for file in range(20, 30)} & {file for _, file, _ in samples}
    assert [text.split(";")[0] for text in fleet.notices if "source" in text] == [
        "a source of learner s2 has 10 new files, and lacks 5 earlier ones",
        "learner s2 reads a new source of 8 files from its start",
    ]


@pytest.mark.parametrize("order", [1, -1])
def test_sources_of_a_mix_that_overlap__have_their_own_positions(order: int, clock) -> None:
    whole = Corpus("web", range(40), 400)
    subset = Corpus("web", range(5), 400, 0.1)
    subset.name = "subset"
    fleet = Fleet()
    samples = []
    for _ in range(2):
        samples += train([site := site_of(fleet, [whole, subset][::order])], 400, clock)
        site.kill()
    assert repeats(samples) < 0.02


def test_a_run_that_is_extended__counts_its_later_epochs_in_full(clock) -> None:
    corpus = Corpus("web", range(8), 400)
    fleet = Fleet(epochs=1)
    site = site_of(fleet, [corpus])
    samples = []
    while fleet.passes < fleet.epochs - 1e-9:
        samples += train([site], 1, clock)
        fleet.epochs = 3
    assert len(samples) == pytest.approx(3 * sum(map(corpus.length, range(8))), rel=0.02)


def test_ranks__agree_on_the_length_of_a_stream(clock) -> None:
    train([site := site_of(Fleet(epochs=1), [Corpus("web", range(8), 400)], 4)], 30, clock)
    [length] = {order.batches_per_pass for order in site.orders}
    assert length == pytest.approx(100, rel=0.25)


def test_a_crash_that_loses_reports_of_offsets__evicts_nobody(clock) -> None:
    train([site := site_of(fleet := Fleet(), [Corpus("web", range(8), 400)])], 10, clock)
    fleet.bench.core._ctx.data.held[fleet.bench.core.roster.by_name(site.name).session].number -= 2
    assert (repeats(train([site], 200, clock)), fleet.notices) == (0, [])


def test_a_founder_with_missing_files__is_refused(clock) -> None:
    site_of(fleet := Fleet(2), [Corpus("web", range(12), 400)]).step()
    with pytest.raises(ConfigError, match=r"s1 has other data than the run \(a source lacks 4 of its 12 files"):
        site_of(fleet, [Corpus("web", range(8), 400)]).step()


def test_a_restart_of_the_syncer__changes_nothing__and_an_outage_stops_nobody(clock) -> None:
    site = site_of(fleet := Fleet(), [Corpus("web", range(100), 400)], 2)
    samples = train([site], 120, clock)
    site.is_online = False
    train([site], 200, clock)
    state = fleet.bench.core._ctx.data.state()
    restarted(fleet.bench)
    assert fleet.bench.core._ctx.data.state() == state
    back(fleet.bench, site.name)
    site.is_online = True
    train([site], 300, clock)  # it finishes a pass without a lease, which is no longer than the outage
    assert repeats(samples + train([site], 300, clock)) == 0


def test_a_restarted_syncer__learns_the_sources__long_before_the_next_lease(clock) -> None:
    train([site := site_of(fleet := Fleet(), [Corpus("web", range(4), 100_000)])], 5, clock)
    known = fleet.bench.core.roster.by_name(site.name).data.identity
    restarted(fleet.bench)
    back(fleet.bench, site.name)
    train([site], 5, clock)
    assert fleet.bench.core.roster.by_name(site.name).data.identity == known


def test_a_new_session__drops_the_old_leases_on_all_ranks(clock) -> None:
    site = site_of(fleet := Fleet(), [Corpus("web", range(8), 100_000)], 2)
    before = train([site], 5, clock)
    fleet.bench = Fleet().bench  # as after a rollback to the start
    fleet.bench.join(site.name)
    site.leader.begin_session()
    site._followers[0].follow(site.leader.take_answers())
    assert train([site], 5, clock) == before


def test_own_files__are_yielded_once_per_epoch__and_count_when_the_next_begins(clock, monkeypatch) -> None:
    fleet = Fleet()
    paths = [f"{number}.tar" for number in range(5)]
    found = []
    for count in (3, 3):
        site = Site(fleet, list)
        monkeypatch.setattr(file_stream, "newest_leases", lambda site=site: site.leader)
        site.loops = [atoll.files(paths)]
        for _ in range(count):
            found += site.step()
            site.loops, files = [iter(range(9))], site.loops
            clock.s += 60
            site.step(), site.step()
            site.loops = files
        site.kill()
    assert found[2] in found[3:], "it was interrupted"
    assert set(found) == set(paths)


@given(st.lists(st.integers(0, PARTS), max_size=6), st.integers(0, 50))
def test_slices__hold_each_sample_once(cuts: list[int], offset: int) -> None:
    ends = [0, *sorted(cuts), PARTS]
    counts = sum(Slice(0, *pair, offset).holds(np.arange(99)) for pair in itertools.pairwise(ends))
    assert counts.tolist() == [0] * offset + [1] * (99 - offset)


def test_names__ignore_folders_and_secrets__unless_files_would_be_confused() -> None:
    assert names_of(["/a/1.tar", "/a/2.tar"]) == names_of([f"https://h/b/{n}.tar?key=a/{n}" for n in (1, 2, 3)])[:2]
    assert names_of(["/a/x/1", "/a/y/1"]) == names_of(["s3://b/y/1", "s3://b/x/1"])[::-1]
    assert len(set(names_of(["1", "1", "", ""]))) == 4
