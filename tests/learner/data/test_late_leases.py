"""A reader waits for a late lease, and draws random samples only if the syncer is unreachable. In virtual time."""

from __future__ import annotations

import itertools
import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
from torch.utils.data import ChainDataset, DataLoader

from atoll.learner.data.feed import Feed, Lease
from atoll.learner.data.file_stream import Inputs
from atoll.learner.data.sources import SourceMix
from atoll.learner.machine.lease_requests import UNREACHABLE_NS
from atoll.learner.pytorch.data.stream_files import LoaderFiles
from atoll.testing.waiting import wait_for
from tests.support.corpus import STEP_S, Corpus, Mix, repeats, site_of, train
from tests.support.data_fleet import WAIT_S, Fleet, Site

BATCH = 50


def tiny_files() -> Corpus:
    """Return a source of which a batch needs several files."""
    return Corpus("web", range(2000), 10)


def unleased_samples(site: Site) -> float:
    return sum(own.feed.unleased_samples for data in site.ranks for own in data.feeds.feeds.values())


class ThreadedMix(Mix):
    """A loader that reads ahead in a thread, and waits for that thread when it ends."""

    def batches(self, inputs: Inputs, seed: int) -> Iterator[list[Any]]:
        batches = super().batches(inputs, seed)
        with ThreadPoolExecutor(1) as thread:
            ahead = thread.submit(next, batches)
            while True:
                batch = ahead.result()
                ahead = thread.submit(next, batches)
                yield batch


@pytest.mark.parametrize("kind", [Mix, ThreadedMix])
@pytest.mark.parametrize(("ranks", "peers"), [(1, 1), (3, 1), (2, 2)])
def test_a_late_lease__is_awaited(kind: type[Mix], ranks: int, peers: int, clock) -> None:
    numbers = itertools.count()
    site = Site(Fleet(), lambda: kind([tiny_files()], next(numbers) // peers, ranks, BATCH), ranks, peers)
    steps = [site.step() for _ in range(20)]
    assert unleased_samples(site) == 0
    assert all(batches[::peers] == batches[peers - 1 :: peers] for batches in steps)
    assert repeats([sample for batches in steps for batch in batches[::peers] for sample in batch]) == 0
    site.close()


def test_workers_of_several_ranks__wait_for_late_leases() -> None:
    numbers = itertools.count()

    def make() -> LoaderFiles:
        loader = DataLoader(ChainDataset([]), BATCH, num_workers=2, collate_fn=list)
        return LoaderFiles([loader, loader.dataset], SourceMix([tiny_files()]), next(numbers), 2)

    site = Site(Fleet(), make, ranks=2)
    site.watch_readers()
    samples = [sample for _ in range(10) for batch in site.step() for sample in batch]
    assert unleased_samples(site) == 0
    assert repeats(samples) == 0
    site.close()


def test_steady_training__never_waits(clock) -> None:
    fleet = Fleet()
    site = site_of(fleet, [Corpus("web", range(4000), 10), Corpus("rare", range(2), 20, 0.2)], ranks=2)
    train([site], 200, clock)
    fleet.waits = 0
    train([site], 400, clock)
    assert fleet.waits == 0


@pytest.mark.parametrize("ranks", [1, 3])
def test_a_silent_syncer__costs_one_short_wait_per_outage(ranks: int, clock) -> None:
    site = site_of(Fleet(), [tiny_files()], ranks, BATCH)
    for _ in range(2):
        train([site], 10, clock)
        site.is_online = False
        assert waited_s(site, 20, clock) <= UNREACHABLE_NS / 1e9 + WAIT_S
        assert unleased_samples(site) > 0
        site.is_online = True


def waited_s(site: Site, steps: int, clock: SimpleNamespace) -> float:
    """Return for how long the readers have waited in these steps."""
    began_s = clock.s
    train([site], steps, clock)
    return clock.s - began_s - steps * STEP_S


def test_after_an_outage__a_reader_soon_returns_to_its_leases(clock) -> None:
    site = site_of(Fleet(), [tiny_files()])
    train([site], 10, clock)
    site.is_online = False
    train([site], 260, clock)
    in_outage = unleased_samples(site)
    site.is_online = True
    train([site], 260, clock)
    assert unleased_samples(site) <= 1.3 * in_outage


@pytest.mark.parametrize("shuffles", [True, False])
@pytest.mark.parametrize(("files", "size"), [(100, 100), (12, 800)])
def test_random_samples_of_an_outage__are_neither_read_before_nor_soon_after(files, size, shuffles, clock) -> None:
    corpus = Corpus("web", range(files), size)
    corpus.shuffles = shuffles
    site = site_of(Fleet(), [corpus], ranks=2)
    samples = train([site], 100, clock)
    site.is_online = False
    samples += train([site], 130, clock)
    site.is_online = True
    samples += train([site], 100, clock)
    assert unleased_samples(site) > 0.05 * corpus.samples
    assert repeats(samples) == 0


def test_a_loader_that_ends__does_not_wait_for_the_lease_of_its_thread(clock) -> None:
    source = Corpus("web", range(8), 100)
    source.spread = 0.0
    site = Site(Fleet(), lambda: ThreadedMix([source], 0, 1, 100))
    with site.leader.lock:  # As in a pause, nobody serves the thread.
        site.step()
        [own] = site.leader.feeds.feeds.values()
        wait_for(lambda: own.feed.is_waiting, "the end of the first lease")
        site.close()


def test_a_reader_whose_source_the_first_rank_has_closed__does_not_wait(clock) -> None:
    site = site_of(Fleet(), [tiny_files()], ranks=2, batch=BATCH)
    site.step()
    site.orders[0].close_files()
    assert len(next(site.loops[1])) == BATCH


def test_a_worker__does_not_wait_for_a_rank_that_was_killed(monkeypatch) -> None:
    with subprocess.Popen(["true"]) as rank:
        monkeypatch.setattr(os, "getpid", lambda: rank.pid)
        inputs = Inputs([], serve_readers=list)
        monkeypatch.undo()
    assert Feed(files=1).begin_pass(inputs._serve) == Lease()
