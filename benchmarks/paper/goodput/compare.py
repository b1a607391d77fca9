"""The published goodput table beside ours.

The paper omits how long a job stalls after a failure, so we fitted that to its rows for data-parallel and M=2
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
"""Half-width of the confidence interval at which a simulation stops, in percentage points."""
STALL_S = 24.0
"""The only constant of the simple formula in `Cell`, derived from the paper's table."""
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
    """Speed of each learner. Empty if all are equal."""
    step_s: float = 1.0

    def config(self) -> RunConfig:
        """Return the settings for the syncer's slot rules."""
        overlap = 0 if self.mode == "streaming" else 2
        return RunConfig(
            run_id="goodput",
            fragments=24,
            interval=24,
            quorum=self.quorum,
            mode=self.mode,
            overlap=overlap,
        )


def simulate(job: Job, *, seed: int, days: int = 8, within: float = WITHIN) -> list[Mean]:
    """Return goodput, uptime and pace in percent. Simulates `days` or more, until goodput is precise to `within`."""
    config = job.config()
    speeds = job.speeds or (1.0,) * job.learners

    def day(number: int) -> np.ndarray[tuple[int], np.dtype[np.float64]]:
        rng = np.random.default_rng((seed, number))
        found = figures(rng, config, job.failures, chips=job.chips, speeds=speeds, step_s=job.step_s, horizon_s=DAY_S)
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
    """Goodput interpolated between the fitted rows, by chips per learner."""
    tolerance: float

    @property
    def predicted(self) -> bool:
        """Whether this cell was left out of the fit."""
        return self.row not in FITTED

    def near(self, value: float) -> bool:
        """Return whether `value` is within the tolerance of the published figure."""
        return abs(value - self.published) <= self.tolerance


def learners_of(row: str) -> int:
    """Return the number of learners in a row of the table."""
    return 1 if row.startswith("data-parallel") else int(row.rpartition("-")[2])


def cells(seed: int, failures: Failures) -> Iterator[Cell]:
    """Simulate and yield each cell of the published table."""
    published = table("goodput")
    rows = published["rows"]
    all_chips = published["chips"]
    tolerances = published["tolerance_points"]
    big_tolerance = tolerances["at chips per learner of 1.2M and more"]
    for row, values in rows.items():
        learners = learners_of(row)
        job = Job(chips=1, learners=learners, quorum=1, failures=replace(failures, elastic=row != "data-parallel"))
        for chips, value in zip(all_chips, values, strict=True):
            learner_chips = chips / learners
            goodput, uptime, _ = simulate(replace(job, chips=chips), seed=seed)
            formula = 100 / (1 + STALL_S * learner_chips / failures.mtbi_s)
            tolerance = big_tolerance if learner_chips >= BIG_LEARNER else tolerances["default"]
            yield Cell(row, chips, value, goodput, uptime, formula, _interpolate_goodput(learner_chips), tolerance)


def _interpolate_goodput(own_chips: float) -> float:
    """Interpolate the goodput of the fitted elastic rows by chips per learner. Zero chips give 100%."""
    published = table("goodput")
    goodputs_by_size: dict[float, list[float]] = {0.0: [100.0]}
    for row in ("data-parallel-elastic", "decoupled-2"):
        for chips, value in zip(published["chips"], published["rows"][row], strict=True):
            goodputs_by_size.setdefault(chips / learners_of(row), []).append(value)
    sizes = sorted(goodputs_by_size)
    return float(np.interp(own_chips, sizes, [float(np.mean(goodputs_by_size[size])) for size in sizes]))
