"""Random stories of sites that join, stop and restart, through the real lease code in virtual time."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from enum import Enum, auto
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec
from hypothesis import strategies as st

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases, activate
from atoll.learner.pytorch.data.numbered_stream import WINDOW_BATCHES
from atoll.protocol.messages import Report
from atoll.protocol.problems import ProblemKind
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import DataState
from tests.support.data_fleet import Fleet, Site
from tests.support.source_kinds import SAMPLES, Place
from tests.support.syncer_bench import Bench

REPORT_STEPS = 4


class Script(NamedTuple):
    """The data of a training script."""

    make_loader: Callable[[Place], Any]
    by: Any = None
    samples: int = SAMPLES
    """Samples in one pass."""
    reread_samples: int = 0
    """Samples that each rank reads again after any change, such as an open file."""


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

    def __init__(self, fleet: Fleet, script: Script, setup: Setup, trained: int) -> None:
        restored = trained // 2 // setup.ranks if setup.restores else 0
        start = len(fleet.sites)
        places = (Place(rank, setup.ranks, setup.batch, restored, start) for rank in range(setup.ranks))
        super().__init__(fleet, lambda: script.make_loader(next(places)), setup.ranks)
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
        bench.receive_from(self.name, Report(self.counters, passes=self.passes, draw=self.leader.usage.draw))


def _in_own_process(loop: Iterator[Any], leases: Leases) -> Iterator[Any]:
    """Let `atoll.files` find this rank's leases."""
    activate(leases)
    yield from loop


class Run:
    """A run through all its stages, and the samples in its model."""

    def __init__(self, script: Script, founders: list[Setup], clock: SimpleNamespace, step_s: float) -> None:
        self.samples: list[Any] = []
        self.refusals: list[str] = []
        self.excused = 0
        """Samples that may repeat, because a site was killed or refused before it reported them."""
        self.fleet = Fleet(len(founders))
        self.fleet.by = script.by
        self._script = script
        self._clock = clock
        self._step_s = step_s
        self.accepted = Setup()
        self._sites: list[ReportingSite] = []
        self._checkpoint = self._save()
        for setup in founders:
            self._start(setup)

    def train_until(self, share: float) -> None:
        """Train on this many passes, or until the run refuses all sites."""
        if not self._sites:  # The user follows the remedy.
            self._start(self.accepted._replace(restores=False))
        tick = 0
        while self._sites and len(self.samples) < share * self._script.samples:
            self._clock.s += self._step_s
            for site in list(self._sites):
                if tick % site.setup.ticks_per_step == 0:
                    self._step(site)
            tick += 1

    def apply(self, event: Event) -> None:
        if not self._sites:
            return
        if event.change is Change.KILL:
            self._excuse_unreported(self._sites[0])
            self._sites.pop(0).kill()
        elif event.change is Change.STOP:
            self._stop(self._sites[0])
        elif event.change in (Change.STAGE, Change.ROLLBACK):
            self._begin_stage(event)
        self._start(event.setup)
        self.excused += self._script.reread_samples * sum(site.setup.ranks for site in self._sites)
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
        site = ReportingSite(self.fleet, self._script, setup, len(self.samples))
        self._sites.append(site)
        self._step(site)
        if site in self._sites:
            self.accepted = setup

    def _step(self, site: ReportingSite) -> None:
        try:
            self.samples += site.train()
        except ConfigError as error:
            self.refusals.append(str(error))
            # A site trains on a window's batches before anyone can compare them.
            self.excused += min(site.leader.steps, WINDOW_BATCHES) * site.setup.ranks * site.setup.batch
            self._sites.remove(site)
            site.kill()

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
