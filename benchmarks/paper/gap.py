"""The paper's main experiment: do learners pretrain as well as data-parallel training, at the same batch and tokens?

    python -m benchmarks.paper.gap                           # the stored table
    python -m benchmarks.paper.gap --rows far-8 --seeds 3    # first trains the trials of this row that are missing
    python -m benchmarks.paper.gap --rows far-8 --tune       # first tunes its baseline
    python -m benchmarks.paper.gap --yardstick nano --seeds 3    # one of five recipes, on two and on eight sites

The gap is the held-out loss above the baseline's. Atoll gets the baseline's best stored recipe, its default settings,
and the timing of one of benchmarks/conditions.py. Training needs `tokenizers`, g++ and the Debian package dict-gcide,
and takes minutes per trial.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, takewhile
from math import log2
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from atoll.common.options import option
from atoll.protocol.config import check_between, check_choice
from atoll.syncer.first_join import config_in
from benchmarks.cli import run_module
from benchmarks.conditions import CONDITIONS
from benchmarks.speedup.results import FLEETS, RECIPES, RESULTS, Job, Results, setting_of, spread, stored_trials
from benchmarks.speedup.trial import Outcome


class Row(NamedTuple):
    """One comparison. The fleet divides the recipe's batch, and trains the recipe's tokens."""

    title: str
    fleet: str = "8"
    """One of FLEETS."""
    condition: str = "far"
    recipe: str = "llama"
    steps: int = 1536
    kills: int = 0
    outage_rounds: int = 0

    @property
    def sites(self) -> int:
        return len(FLEETS[self.fleet])


ROWS = {
    "far-2": Row("2 sites", "2"),
    "far-4": Row("4 sites", "4"),
    "unexpected": Row("4 sites, of which 1 is expected", "1-4"),
    "come-and-go": Row("2 sites that grow to 8 and shrink again, twice", "2-8"),
    "near-8": Row("8 sites", condition="near"),
    "far-8": Row("8 sites"),
    "long": Row("8 sites, 6,144 steps", steps=6144),
    "unequal": Row("4 sites, three at a quarter of the speed", "slow"),
    "kills": Row("8 sites, killed 64 times", kills=64),
    "outage": Row("4 sites, no merges for a tenth of the run", "4", outage_rounds=7),
    "muon": Row("8 sites, Muon", recipe="llama-muon"),
    "muon-2": Row("2 sites, Muon", "2", recipe="llama-muon"),
}
OVERVIEW = ("far-2", "far-8")
"""The rows of the README."""
YARDSTICK = {"pretrain": "GPT", "llama": "Llama", "nano": "Nano", "tied": "Tied", "experts": "Experts"}
"""Five different recipes. We choose rules on the first three, and judge them on the others."""
YARDSTICK_FLEETS = ("2", "8")
SLOPE_STEPS = 3072
"""Each baseline also runs for this many steps, which shows how much loss a doubling of its tokens is worth."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print the gap between Atoll and data-parallel pretraining."""

    rows: tuple[str, ...] = option(f"Row to train; can be repeated. Default: all of {', '.join(ROWS)}.", ())
    seeds: int = option("Train until each row has this many seeds.", 0)
    yardstick: tuple[str, ...] = option(
        f"Recipe to train on two and on eight sites, instead of rows; can be repeated: {', '.join(YARDSTICK)}.", ()
    )
    tune: bool = option("Tune the baseline's learning rate and weight decay first.", False)
    settings: tuple[str, ...] = option("Settings of Atoll as NAME=VALUE, such as merge=average.", ())
    condition: str = option(f"Timing of all rows: {', '.join(CONDITIONS)}. Default: each row's own.", "")
    again: bool = option("Repeat the trials of Atoll. Baselines are kept.", False)
    results: Path = RESULTS


class Comparison(NamedTuple):
    """The jobs of one row and seed."""

    atoll: Job
    baseline: Job
    slope_baseline: Job
    """The baseline with SLOPE_STEPS."""

    def with_seed(self, seed: int) -> Comparison:
        return Comparison(*(job._replace(seed=seed) for job in self))


class Measured(NamedTuple):
    """The outcomes of a `Comparison`."""

    atoll: Outcome
    baseline: Outcome
    slope_baseline: Outcome

    @property
    def gap(self) -> float:
        return self.atoll.loss / self.baseline.loss - 1

    @property
    def extra_tokens(self) -> float:
        """Share of extra tokens that would close the gap, if Atoll's loss falls with them as the baseline's does."""
        doublings = log2(self.slope_baseline.tokens / self.baseline.tokens)
        loss_per_doubling = (self.baseline.loss - self.slope_baseline.loss) / doublings
        return float(2 ** ((self.atoll.loss - self.baseline.loss) / loss_per_doubling) - 1)


def stored_baselines(row: Row, results: Results) -> list[Job]:
    """Return the stored baselines of the first seed, best first.

    Those with the most seeds come first, by their mean loss. The best rate on one seed may be unstable on another.
    """

    def rank(job: Job) -> tuple[int, float]:
        stored_jobs = takewhile(results.stored.__contains__, (job._replace(seed=seed) for seed in count()))
        losses = [results.stored[stored_job].loss for stored_job in stored_jobs]
        return -len(losses), fmean(losses)

    first = Job(row.recipe, row.steps, RECIPES[row.recipe].lr)
    jobs = [job for job in results.stored if job._replace(lr=first.lr, decay_factor=1.0) == first]
    return sorted(jobs, key=rank) or [first]


def _tune(row: Row, results: Results) -> None:
    """Find the best learning rate within a factor of 2, and then try a quarter and three times the decay."""
    best = results.tuned(stored_baselines(row, results)[0]._replace(decay_factor=1.0))
    results.of(best._replace(decay_factor=factor) for factor in (0.25, 3.0))


def comparison_of(row: Row, options: Options, results: Results) -> Comparison:
    """Return the jobs of a row's first seed."""
    baseline = stored_baselines(row, results)[0]
    atoll = baseline._replace(
        atoll=True,
        translated=True,
        fleet=row.fleet,
        batch=1 / row.sites,
        batches=baseline.steps,
        settings=" ".join(options.settings),
        condition=options.condition or row.condition,
        kills=row.kills,
        outage_rounds=row.outage_rounds,
    )
    return Comparison(atoll, baseline, baseline._replace(steps=SLOPE_STEPS))


def measured_seeds(row: Row, options: Options, results: Results) -> list[Measured]:
    """Return the outcomes of each stored seed."""
    comparisons = map(comparison_of(row, options, results).with_seed, count())
    complete = takewhile(set(results.stored).issuperset, comparisons)
    return [Measured(*(results.stored[job] for job in jobs)) for jobs in complete]


def _cost_cells(seeds: list[Measured]) -> list[str]:
    """Return the gap and the extra tokens."""
    return [_gap_cell([seed.gap for seed in seeds]), f"{fmean(seed.extra_tokens for seed in seeds):.0%}"]


def _gap_cell(gaps: list[float]) -> str:
    if not gaps:
        return ""
    return spread(gaps, "+.1%") + {1: " (1 seed)", 2: " (2 seeds)"}.get(len(gaps), "")


def _markdown(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _header(titles: list[str]) -> str:
    return _markdown(titles) + "\n" + "|---" * len(titles) + "|"


def table(options: Options, results: Results) -> Iterator[str]:
    """Yield the lines of the stored results in Markdown."""
    yield _header(["Run", "Condition", "Delay", "Missed slots", "Gap", "Extra tokens"])
    for row in ROWS.values():
        seeds = measured_seeds(row, options, results)
        if seeds:
            delay_steps = fmean(seed.atoll.delay_steps or 0.0 for seed in seeds)
            missed = fmean(seed.atoll.missed or 0.0 for seed in seeds)
            condition = options.condition or row.condition
            yield _markdown([row.title, condition, f"{delay_steps:.1f}", f"{missed:.1%}", *_cost_cells(seeds)])


def yardstick_rows(recipe: str) -> list[Row]:
    return [Row(YARDSTICK[recipe], fleet, recipe=recipe, steps=RECIPES[recipe].steps) for fleet in YARDSTICK_FLEETS]


def gaps_of(row: Row, options: Options, results: Results) -> list[float]:
    """Return the gap of each stored seed. Unlike `measured_seeds`, this needs no longer baseline."""
    comparisons = map(comparison_of(row, options, results).with_seed, count())
    complete = takewhile(lambda jobs: jobs.atoll in results.stored and jobs.baseline in results.stored, comparisons)
    return [results.stored[jobs.atoll].loss / results.stored[jobs.baseline].loss - 1 for jobs in complete]


def yardstick(options: Options, results: Results) -> Iterator[str]:
    """Yield the gaps of the five recipes in Markdown."""
    yield _header(["Recipe", *(f"{fleet} far sites" for fleet in YARDSTICK_FLEETS)])
    for recipe, title in YARDSTICK.items():
        yield _markdown([title, *(_gap_cell(gaps_of(row, options, results)) for row in yardstick_rows(recipe))])


def overview(results: Results) -> Iterator[str]:
    """Yield the README's table in Markdown. The baseline has the speed of all sites."""
    yield _header(["Sites", "Faster than one site", "Held-out loss of five recipes"])
    for row in map(ROWS.__getitem__, OVERVIEW):
        seeds = measured_seeds(row, Options(), results)
        speedup = fmean(row.sites * seed.baseline.time / seed.atoll.time for seed in seeds)
        recipes = [other for recipe in YARDSTICK for other in yardstick_rows(recipe) if other.fleet == row.fleet]
        gaps = [fmean(gaps_of(recipe, Options(), results)) for recipe in recipes]
        yield _markdown([row.title, f"{speedup:.1f} times", f"{min(gaps):+.1%} to {max(gaps):+.1%}"])


def main(options: Options) -> int:
    """Train and print."""
    check_choice("condition", options.condition, ("", *CONDITIONS))
    check_between("seeds", options.seeds, 0, 100)
    config_in({"run_id": "check", "interval": 24} | dict(map(setting_of, options.settings)))
    recipes = [check_choice("yardstick", name, tuple(YARDSTICK)) for name in options.yardstick]
    rows = [ROWS[check_choice("row", name, tuple(ROWS))] for name in options.rows or (() if recipes else ROWS)]
    with stored_trials(options.results, again=options.again) as results:
        for row in [*rows, *(row for recipe in recipes for row in yardstick_rows(recipe))]:
            if options.tune:
                _tune(row, results)
            comparison = comparison_of(row, options, results)
            for seed in range(options.seeds or len(gaps_of(row, options, results))):
                atoll, baseline, slope_baseline = comparison.with_seed(seed)
                results.of([atoll, baseline, slope_baseline] if row in rows else [atoll, baseline])
    print(*table(options, results), "", *yardstick(options, results), sep="\n")
    if options == Options():
        print("", *overview(results), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(run_module("benchmarks.paper.gap", Options, main, None))
