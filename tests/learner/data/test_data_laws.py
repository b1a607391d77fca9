"""The laws of shared data (docs/reference/data.md), through the real lease code in virtual time."""

from __future__ import annotations

import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, TensorDataset

import atoll
from atoll.errors import ConfigError
from atoll.learner.pytorch.data.fingerprint import forked_fingerprint
from atoll.protocol.data_messages import FileAccess
from tests.support.corpus import STEP_S, Corpus, IndexedCorpus, repeats, site_of, train
from tests.support.data_fleet import Fleet, Site

BATCH = 8
FLEETS = settings(
    max_examples=settings().max_examples // 5,
    derandomize=True,
    phases=[Phase.generate],  # Shrinking a whole fleet takes minutes.
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)


class Plan(NamedTuple):
    """One site. It joins and is killed when the fleet has trained on these shares of the source."""

    ranks: int = 4
    joins_at: float = 0.0
    ticks_per_step: int = 1
    killed_at: float | None = None


def run_fleet(sources: list[Corpus], plans: list[Plan], until: float, clock: SimpleNamespace) -> tuple[Fleet, list]:
    """Train on this share of the first source. Returns the fleet, and the samples of that source."""

    def join(fleet: Fleet, plan: Plan) -> Site:
        return site_of(fleet, sources, plan.ranks, BATCH)

    def step(site: Site) -> list[Any]:
        return [sample for batch in site.step() for sample in batch if sample[0] == sources[0].name]

    return follow_plans(plans, join, step, sources[0].samples, until, clock)


def follow_plans(
    plans: list[Plan], join: Callable, step: Callable, total: int, until: float, clock: SimpleNamespace
) -> tuple[Fleet, list]:
    fleet = Fleet(sum(plan.joins_at == 0 for plan in plans))
    sites: dict[int, Site] = {}
    samples: list[Any] = []
    tick = 0
    while len(samples) < until * total:
        share = len(samples) / total
        clock.s += STEP_S
        for index, plan in enumerate(plans):
            if index not in sites and share >= plan.joins_at:
                sites[index] = join(fleet, plan)
            site = sites.get(index)
            if site is None or not site.is_online:
                continue
            if plan.killed_at is not None and share >= plan.killed_at:
                site.kill()
            elif tick % plan.ticks_per_step == 0:
                samples += step(site)
        tick += 1
    return fleet, samples


FEW_FILES = [(24, 8, 0, 0.10), (23, 8, 0, 0.14), (16, 4, 1, 0.25), (8, 2, 2, 0.25), (200, 4, 1, 0.02), (8, 1, 7, 0.5)]


@pytest.mark.parametrize("kind", [Corpus, IndexedCorpus])
@pytest.mark.parametrize(("files", "first", "late", "until"), FEW_FILES)
def test_about_one_file_per_reader__repeats_nothing(kind, files, first, late, until, clock) -> None:
    plans = [Plan()] * first + [Plan(joins_at=until / 10)] * late
    fleet, samples = run_fleet([kind("web", range(files), 8000)], plans, until, clock)
    print(f"{kind.__name__}, {files} files, {first} + {late} sites: {repeats(samples):.2%} repeat")
    assert repeats(samples) < 0.01
    assert fleet.problems == []


@st.composite
def fleets(draw: st.DrawFn, *, kills: bool = False) -> list[Plan]:
    """The first site is there from the start to the end."""
    ranks = st.integers(1, 4)
    ticks = st.sampled_from([1, 1, 2, 5])
    joins_at = st.sampled_from([0.0, 0.0, 0.01, 0.2, 0.4, 0.7])
    killed_at = st.sampled_from([None, 0.1, 0.3, 0.45]) if kills else st.none()
    first = Plan(draw(ranks), ticks_per_step=draw(ticks))
    return [first, *draw(st.lists(st.builds(Plan, ranks, joins_at, ticks, killed_at), min_size=1, max_size=3))]


def corpus_for(plans: list[Plan], files: int, kind: type[Corpus] = Corpus, steps: int = 400) -> Corpus:
    """Return a source that lasts this many steps if all sites train."""
    readers = sum(plan.ranks for plan in plans)
    return kind("web", range(files), steps * BATCH * readers // files)


@FLEETS
@given(fleets(kills=True), st.integers(1, 40), st.sampled_from([0.0, 0.2, 0.9]))
def test_law__with_any_files__nothing_repeats_in_the_first_half(clock, plans, files, spread) -> None:
    corpus = corpus_for(plans, files)
    corpus.spread = spread
    _, samples = run_fleet([corpus], plans, 0.5, clock)
    assert repeats(samples) < 0.01


@FLEETS
@given(fleets(kills=True), st.integers(1, 40))
def test_law__with_random_access__nothing_repeats_until_nine_tenths_are_read(clock, plans, files) -> None:
    _, samples = run_fleet([corpus_for(plans, files, IndexedCorpus)], plans, 0.9, clock)
    assert repeats(samples) < 0.01


@FLEETS
@given(fleets(kills=True), st.integers(0, 20))
def test_law__with_ten_files_per_reader__nothing_repeats_until_nine_tenths_are_read(clock, plans, extra_files) -> None:
    files = 10 * sum(plan.ranks for plan in plans) + extra_files
    fleet, samples = run_fleet([corpus_for(plans, files)], plans, 0.9, clock)
    assert repeats(samples) < 0.01
    assert fleet.notices == []


@FLEETS
@given(fleets(), st.integers(1, 40))
def test_law__early_repeats__are_reported(clock, plans, files) -> None:
    fleet, samples = run_fleet([corpus_for(plans, files)], plans, 0.85, clock)
    assert repeats(samples) < 0.01 or any("repeat" in notice for notice in fleet.notices)


@FLEETS
@given(fleets(kills=True), st.integers(1, 40), st.sampled_from([Corpus, IndexedCorpus]))
def test_law__no_sample_is_lost(clock, plans, files, kind) -> None:
    corpus = corpus_for(plans, files, kind, steps=60)
    _, samples = run_fleet([corpus], plans, 3, clock)
    assert len(set(samples)) == corpus.samples


@FLEETS
@given(fleets(), st.integers(1, 40))
def test_law__each_source_of_a_mix__obeys_the_laws_by_itself(clock, plans, files) -> None:
    sources = [corpus_for(plans, files), Corpus("tiny", range(2), 300, weight=0.2)]
    _, samples = run_fleet(sources, plans, 0.5, clock)
    assert repeats(samples) < 0.01


def test_files_that_cannot_be_divided__are_a_problem__with_the_share_and_the_cause(clock) -> None:
    corpus = Corpus("web", range(6), 800)
    corpus.access = FileAccess.WHOLE
    fleet = Fleet(3)
    sites = [site_of(fleet, [corpus], 4) for _ in range(3)]
    assert repeats(train(sites, 20, clock)) == 0.5
    [problem] = fleet.problems
    assert "about 50% of the samples" in problem.cause
    assert "cannot be divided" in problem.cause
    assert "12 readers" in problem.remedy
    train(sites, 150, clock)
    assert fleet.problems == [], "a source that is used up has to repeat"


def test_samples_without_a_lease__are_a_problem__with_their_share(clock) -> None:
    fleet = Fleet()
    site = site_of(fleet, [Corpus("web", range(100), 100)], 2)
    train([site], 200, clock)
    assert fleet.problems == []
    site.is_online = False
    train([site], 200, clock)
    site.is_online = True
    train([site], 20, clock)
    [problem] = fleet.problems
    assert re.match("about [45]0% of the samples of learner s0 may repeat", problem.cause)


@FLEETS
@given(fleets())
def test_law__rows__do_not_repeat_until_nine_tenths_are_read(clock, plans) -> None:
    rows = 400 * BATCH * sum(plan.ranks for plan in plans)

    def join(fleet: Fleet, plan: Plan) -> Site:
        return Site(fleet, lambda: DataLoader(range(rows), BATCH, shuffle=True, collate_fn=list), plan.ranks)

    _, samples = follow_plans(plans, join, Site.rows, rows, 0.9, clock)
    assert repeats(samples) < 0.01


def test_wrong_data_at_the_first_site__is_noticed__and_corrected_by_the_owner(clock) -> None:
    fleet = Fleet(2)
    right = Corpus("right", range(12), 400)
    first = site_of(fleet, [Corpus("wrong", range(8), 400)])
    train([first], 100, clock)
    with pytest.raises(ConfigError, match=r"s1 has other data than the run \(a source of 12 files has other names"):
        site_of(fleet, [right]).step()
    for site in fleet.sites:
        site.kill()
    fleet.confirm_data()
    samples = train([site_of(fleet, [right])], right.samples // BATCH, clock)
    assert repeats(samples) == 0


def test_atoll_files__with_more_sites_than_files__reports_its_repeats(clock) -> None:
    fleet = Fleet(4)
    for _ in range(4):
        site = Site(fleet, list)
        site.loops = [atoll.files(["0.bin", "1.bin"])]
        site.step()
    assert "cannot be divided" in fleet.problems[0].cause


def test_as_many_files_with_other_content__are_refused(clock) -> None:
    fleet = Fleet(2)
    train([site_of(fleet, [Corpus("ours", range(12), 400)])], 10, clock)
    with pytest.raises(ConfigError, match=r"s1 has other data than the run .*--private-data"):
        site_of(fleet, [Corpus("theirs", range(12), 400)]).step()


@pytest.mark.parametrize("is_bare", [False, True], ids=["batches", "bare sampler"])
@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
def test_two_loops_with_as_many_other_rows__are_refused(is_bare: bool, dtype: torch.dtype) -> None:
    def start(seed: int) -> None:
        rows = torch.randint(1000, (4000, 8), generator=torch.Generator().manual_seed(seed)).to(dtype)
        site = Site(fleet, lambda: DataLoader(rows, 8, shuffle=True))
        if is_bare:
            site.loops = [iter(DataLoader(rows, 8, sampler=atoll.Sampler(rows)))]
        site.step()

    fleet = Fleet(3)
    fleet.setup = {"fingerprint": forked_fingerprint}
    start(seed=0)
    start(seed=0)
    with pytest.raises(ConfigError, match=r"s2 has other data than the run .*--private-data"):
        start(seed=1)


@pytest.mark.parametrize("width", [1, 2, 50])
def test_floats_that_differ_only_by_an_offset__are_other_data(width: int) -> None:
    def loader_of(offset: float) -> DataLoader:
        return DataLoader(TensorDataset(torch.arange(4000.0)[:, None].repeat(1, width) + offset), 4)

    fleet = Fleet()
    Site(fleet, lambda: loader_of(0)).step()
    Site(fleet, lambda: loader_of(1e-3)).step()
    with pytest.raises(ConfigError, match="private-data"):
        Site(fleet, lambda: loader_of(10_000)).step()


def test_a_data_set_with_new_content_in_each_epoch__admits_a_late_site() -> None:
    length = 10**9  # Steps take no time here, so a minute's lease would span many epochs of less data.

    def loader_of(epoch: int) -> DataLoader:
        return DataLoader(range(length * epoch, length * (epoch + 1)), 4, shuffle=True)

    fleet = Fleet(epochs=3)
    first = Site(fleet, lambda: loader_of(0))
    first.rows(5)
    first.read(lambda: loader_of(1))
    rows = first.rows(20) + Site(fleet, lambda: loader_of(1)).rows(20)
    assert len(set(rows)) == len(rows)
    assert min(rows) >= length
