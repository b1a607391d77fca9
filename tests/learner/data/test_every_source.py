"""Every kind of source obeys the laws of docs/reference/data.md, or its site is stopped, or its repeats are reported.

The test counts the samples that were really trained, through the real lease code in virtual time.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum, auto
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec
import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases
from atoll.learner.pytorch.data import reseeding
from atoll.protocol.messages import Report
from atoll.protocol.problems import ProblemKind
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import DataState
from tests.support.corpus import STEP_S, repeats
from tests.support.data_fleet import Fleet, Site
from tests.support.source_kinds import FILE_SAMPLES, LOADERS, SAMPLES, Place
from tests.support.syncer_bench import Bench

REPORT_STEPS = 4
NUMBERED = {kind for kind in LOADERS if kind.endswith("stream")} - {"indexable stream", "reseeded stream"}
INDEPENDENT = {"custom sampler", "random stream", "reseeded stream"}


class Setup(NamedTuple):
    """How a site runs its script."""

    ranks: int = 1
    batch: int = 4
    ticks_per_step: int = 1
    restores: bool = False
    """Whether the script restores its loader's position."""


class Change(Enum):
    JOIN = auto()
    KILL = auto()
    STOP = auto()
    """A kill or a stop ends the oldest site. A new one replaces it."""
    STAGE = auto()
    """All sites stop, and continue with a new recipe or in a fork. Both begin from a checkpoint with all steps."""
    ROLLBACK = auto()
    """The run returns to a checkpoint from the time of the previous change."""


class Event(NamedTuple):
    share: float
    """Share of the source that has been trained by then."""
    change: Change
    setup: Setup
    """The setup of the site or the sites that start."""


class Checkpoint(NamedTuple):
    data: DataState
    samples: int


class ReportingSite(Site):
    """A site that reports its position and its passes, as a learner does."""

    def __init__(self, fleet: Fleet, kind: str, setup: Setup, trained: int) -> None:
        restored = trained // 2 // setup.ranks if setup.restores else 0
        places = (Place(rank, setup.ranks, setup.batch, restored) for rank in range(setup.ranks))
        super().__init__(fleet, lambda: LOADERS[kind](next(places)), setup.ranks)
        self.setup = setup
        self.passes = 0.0
        ranks = (self.leader, *self._followers)
        self.loops = [_in_own_process(loop, leases) for loop, leases in zip(self.loops, ranks, strict=True)]

    def train(self) -> list[Any]:
        passes_before = self.fleet.passes
        samples = [sample for batch in self.step() for sample in batch]
        self.passes += self.fleet.passes - passes_before
        if self.leader.steps % REPORT_STEPS == 0:
            self.report()
        return samples

    def report(self) -> None:
        self.leader.files.send_offsets()
        self.leader.poll()
        bench = self.fleet.bench
        self.counters = bench.counters(1)
        bench.receive_from(self.name, Report(self.counters, passes=self.passes, draw=self.leader.draw))


def _in_own_process(loop: Iterator[Any], leases: Leases) -> Iterator[Any]:
    """Let `atoll.files` find this rank's leases."""
    leases.activate()
    yield from loop


class Run:
    """A run through all its stages, and the samples in its model."""

    def __init__(self, kind: str, founders: list[Setup], clock: SimpleNamespace, step_s: float) -> None:
        self.samples: list[Any] = []
        self.refusals: list[str] = []
        self.excused = 0
        """Samples that may repeat, because a site was killed before it reported them."""
        self.fleet = Fleet(len(founders))
        self.fleet.by = "rows" if kind == "indexable stream" else None
        self._kind = kind
        self._clock = clock
        self._step_s = step_s
        self._accepted = Setup()
        self._sites: list[ReportingSite] = []
        self._checkpoint = self._save()
        for setup in founders:
            self._start(setup)

    def train_until(self, share: float) -> None:
        if not self._sites:  # The user follows the remedy.
            self._start(self._accepted._replace(restores=False))
            assert self._sites, self.refusals
        tick = 0
        while len(self.samples) < share * SAMPLES:
            self._clock.s += self._step_s
            for site in self._sites:
                if tick % site.setup.ticks_per_step == 0:
                    self.samples += site.train()
            tick += 1

    def apply(self, event: Event) -> None:
        if event.change is Change.KILL:
            self._excuse_unreported(self._sites[0])
            self._sites.pop(0).kill()
        elif event.change is Change.STOP:
            self._stop(self._sites[0])
        elif event.change in (Change.STAGE, Change.ROLLBACK):
            self._begin_stage(event)
        self._start(event.setup)
        if self._kind == "atoll.files":  # An open file is read again from its start.
            self.excused += FILE_SAMPLES * sum(site.setup.ranks for site in self._sites)
        for site in self._sites:
            site.report()
        self._checkpoint = self._save()

    def close(self) -> None:
        for site in self._sites:
            site.close()

    def reported_repeats(self) -> float:
        for site in self._sites:
            site.report()
        causes = [problem.cause for problem in self.fleet.problems if problem.kind is ProblemKind.REPEATS]
        return sum(int(re.search(r"(\d+)%", cause)[1]) / 100 for cause in causes)

    def _start(self, setup: Setup) -> None:
        site = ReportingSite(self.fleet, self._kind, setup, len(self.samples))
        try:
            self.samples += site.train()
        except ConfigError as error:
            self.refusals.append(str(error))
            site.kill()
        else:
            self._sites.append(site)
            self._accepted = setup

    def _stop(self, site: ReportingSite) -> None:
        site.report()
        site.stop()
        self._sites.remove(site)

    def _excuse_unreported(self, site: ReportingSite) -> None:
        self.excused += REPORT_STEPS * site.setup.ranks * site.setup.batch

    def _save(self) -> Checkpoint:
        stored = msgspec.msgpack.encode(self.fleet.bench.core._ctx.data.released())
        return Checkpoint(msgspec.msgpack.decode(stored, type=DataState), len(self.samples))

    def _begin_stage(self, event: Event) -> None:
        others = len(self._sites) - 1
        for site in list(self._sites):
            self._stop(site)
        checkpoint = self._save() if event.change is Change.STAGE else self._checkpoint
        catalog = self.fleet.bench.core._ctx.data.state().catalog
        del self.samples[checkpoint.samples :]
        self.fleet.bench = Bench(learners=others + 1)
        self.fleet.bench.core._ctx.data = DataLedger(checkpoint.data._replace(catalog=catalog))
        for _ in range(others):
            self._start(event.setup)


@st.composite
def stories(draw: st.DrawFn) -> tuple[list[Setup], list[Event]]:
    """Return the first sites, and the later events. Most sites have the usual ranks and batch size."""
    ranks = st.integers(1, 3)
    batches = st.sampled_from([2, 4])
    usual_ranks = st.just(draw(ranks))
    usual_batch = st.just(draw(batches))
    ticks = st.sampled_from([1, 1, 3])
    usual = st.builds(Setup, usual_ranks, usual_batch, ticks, st.booleans())
    setups = st.one_of(usual, st.builds(Setup, ranks, batches, ticks, st.booleans()))
    events = st.builds(Event, st.sampled_from([0.05, 0.2, 0.4, 0.6, 0.8]), st.sampled_from(Change), setups)
    founders = [draw(usual), *draw(st.lists(setups, min_size=1, max_size=2))]
    return founders, sorted(draw(st.lists(events, min_size=1, max_size=4)), key=lambda event: event.share)


UNEQUAL_RANKS = ([Setup(ranks=2), Setup(ranks=1)], [])
RESTORED_LOADER = ([Setup(), Setup()], [Event(0.3, Change.KILL, Setup(restores=True))])
SLOW_SITES = ([Setup(ticks_per_step=3), Setup(), Setup(ticks_per_step=3)], [Event(0.4, Change.JOIN, Setup())])
FAST_STEPS = ([Setup(batch=6), Setup(batch=6)], [])


@pytest.mark.parametrize("kind", LOADERS)
@settings(
    max_examples=settings().max_examples // 10,
    derandomize=True,
    deadline=None,
    phases=[Phase.explicit, Phase.generate],  # Shrinking a whole fleet takes minutes.
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(story=stories(), step_s=st.sampled_from([STEP_S, 0.1]))
@example(story=UNEQUAL_RANKS, step_s=STEP_S)
@example(story=RESTORED_LOADER, step_s=STEP_S)
@example(story=SLOW_SITES, step_s=0.1)
@example(story=FAST_STEPS, step_s=0.02)
def test_any_source__obeys_the_laws__or_is_refused__or_reports_its_repeats(
    kind, story, step_s, clock, monkeypatch
) -> None:
    monkeypatch.setattr(reseeding, "ROWS", 16)  # The source is too small for the usual test of `set_epoch`.
    founders, events = story
    run = Run(kind, founders, clock, step_s)
    for event in events:
        run.train_until(event.share)
        run.apply(event)
    run.train_until(0.9)
    repeated = repeats(run.samples)
    reported = run.reported_repeats()
    print(f"{kind}: {repeated:.1%} repeat, {reported:.0%} reported, {len(run.refusals)} sites refused")
    if reported:
        assert kind in INDEPENDENT
        assert reported == pytest.approx(repeated, abs=0.02)
    else:
        assert repeated < 0.01 + run.excused / SAMPLES
    assert kind in NUMBERED or not run.refusals
    assert all("; " in refusal for refusal in run.refusals), "each has a remedy"
    # A one-way stream leaves an unread lease to the next site that starts, and there may be none.
    if kind not in INDEPENDENT and kind != "one-way stream":
        run.train_until(1.5)
        assert len(set(run.samples)) == SAMPLES, "no sample is lost"
    run.close()
