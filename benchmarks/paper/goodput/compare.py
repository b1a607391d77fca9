"""The published goodput table beside ours.

What the paper does not say (how long a job stands still for a failure) was fitted on the rows of data-parallel and M=2
(`benchmarks/paper/goodput/fit.py`); M = 4, 8 and 16 are predicted.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import numpy as np

from atoll.protocol.config import RunConfig
from benchmarks.paper.goodput.failures import Failures
from benchmarks.paper.goodput.interval import Mean, sampled
from benchmarks.paper.goodput.years import figures
from benchmarks.paper.published import table

DAY_S = 86_400.0
WITHIN = 0.3
"""Points to which a figure is known before a simulation stops."""
STALL_S = 24.0
"""Of the formula with one constant, from the paper's own table."""
BIG_LEARNER = 1_200_000
FITTED = ("data-parallel", "data-parallel-elastic", "decoupled-2")


@dataclass(frozen=True, kw_only=True)
class Job:
    """A run to be simulated. data-parallel is one learner with all chips."""

    chips: float
    learners: int = 1
    quorum: int = 0
    mode: str = "decoupled"
    failures: Failures = field(default_factory=Failures)
    speeds: tuple[float, ...] = ()
    """Of each learner; empty: all alike."""
    step_s: float = 1.0

    def config(self) -> RunConfig:
        """What the core's rules need to know of it."""
        overlap = 0 if self.mode == "streaming" else 2
        return RunConfig(
            run_id="goodput",
            steps=1,
            fragments=24,
            interval=24,
            learners=self.learners,
            quorum=self.quorum,
            mode=self.mode,
            overlap=overlap,
        )


def simulate(job: Job, *, seed: int, days: int = 8, within: float = WITHIN) -> list[Mean]:
    """(goodput, uptime, pace) in percent, over at least `days` independent days and until goodput is known `within`."""
    config = job.config()
    speeds = job.speeds or (1.0,) * job.learners

    def day(number: int) -> np.ndarray[tuple[int], np.dtype[np.float64]]:
        chance = np.random.default_rng((seed, number))
        found = figures(
            chance, config, job.failures, chips=job.chips, speeds=speeds, step_s=job.step_s, horizon_s=DAY_S
        )
        return np.asarray(100 * found)

    return sampled(day, within, least=days)


@dataclass(frozen=True, slots=True)
class Cell:
    """One figure of the published table, in percent."""

    row: str
    chips: int
    published: float
    ours: Mean
    uptime: Mean
    formula: float
    """1 / (1 + 24 s x chips per learner / MTBI)"""
    interpolated: float
    """Between the fitted rows, by chips per learner."""
    tolerance: float

    @property
    def predicted(self) -> bool:
        """It was not fitted."""
        return self.row not in FITTED

    def near(self, value: float) -> bool:
        """Whether `value` is within the tolerance of what is published."""
        return abs(value - self.published) <= self.tolerance


def learners_of(row: str) -> int:
    """M of a row of the table."""
    return 1 if row.startswith("data-parallel") else int(row.rpartition("-")[2])


def cells(seed: int, failures: Failures) -> Iterator[Cell]:
    """Every cell, simulated one after the other."""
    published = table("goodput")
    rows = published["rows"]
    all_chips = published["chips"]
    tolerances = published["tolerance_points"]
    big = tolerances["at chips per learner of 1.2M and more"]
    for row, values in rows.items():
        learners = learners_of(row)
        job = Job(chips=1, learners=learners, quorum=1, failures=replace(failures, elastic=row != "data-parallel"))
        for chips, value in zip(all_chips, values, strict=True):
            own = chips / learners
            goodput, uptime, _ = simulate(replace(job, chips=chips), seed=seed)
            formula = 100 / (1 + STALL_S * own / failures.mtbi_s)
            tolerance = big if own >= BIG_LEARNER else tolerances["default"]
            yield Cell(row, chips, value, goodput, uptime, formula, _between(own), tolerance)


def _between(own_chips: float) -> float:
    """Goodput of the fitted elastic rows, interpolated by chips per learner; 100% at none."""
    published = table("goodput")
    known: dict[float, list[float]] = {0.0: [100.0]}
    for row in ("data-parallel-elastic", "decoupled-2"):
        for chips, value in zip(published["chips"], published["rows"][row], strict=True):
            known.setdefault(chips / learners_of(row), []).append(value)
    sizes = sorted(known)
    return float(np.interp(own_chips, sizes, [float(np.mean(known[size])) for size in sizes]))
