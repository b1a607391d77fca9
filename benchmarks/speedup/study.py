"""What do short runs, a faulty site, arrivals and private data cost? Trains small models in virtual time.

    python -m benchmarks.speedup                           # the stored tables
    python -m benchmarks.speedup --tables faults --again   # first repeats Atoll's trials of this table

benchmarks/trials.md has the recipes. Training on private data needs the Debian package dataset-fashion-mnist, and the
short runs need `peft` and dict-gcide.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path

from atoll.common.options import option
from atoll.protocol.config import check_between, check_choice
from benchmarks.common import OUT
from benchmarks.speedup import short_runs
from benchmarks.speedup.faults import FAULTS
from benchmarks.speedup.results import ARRIVALS, RECIPES, RESULTS, SEEDS, Results, solo_job, spread, stored_trials

FAULTY_LEARNER = "l3"
ARRIVAL_RECIPES = ("tutorial", "wide-output", "byte-gpt")
ARRIVAL_SEEDS = 7
PRIVATE_FLEETS = {"private": "Equal batches", "private-small": "Site B has a quarter of the batch"}


def faults_table(results: Results) -> Iterator[str]:
    """Yield in Markdown what each fault of the fourth site costs, with one seed."""
    healthy, *runs = results.of(solo_job("faults")._replace(fleet=fleet, atoll=True) for fleet in ("3", *FAULTS))
    yield "| The fourth site | Loss vs. three healthy sites | Detected in round | Excluded |\n|---|---|---|---|"
    for title, run in zip(FAULTS.values(), runs, strict=True):
        detected = f"{run.named[FAULTY_LEARNER]:.0f}" if FAULTY_LEARNER in run.named else "never"
        excluded = "yes" if FAULTY_LEARNER in run.excluded else "no"
        yield f"| {title} | {run.loss / healthy.loss - 1:+.1%} | {detected} | {excluded} |"


def arrivals_table(results: Results) -> Iterator[str]:
    """Yield in Markdown how often a healthy site is blamed after an arrival. The seeds take the fleets in turn."""
    yield "| Recipe | Runs | With a warning | With an exclusion | Most rows repeated |\n|---|---|---|---|---|"
    for recipe in ARRIVAL_RECIPES:
        job = solo_job(recipe)._replace(atoll=True, translated=True, batches=RECIPES[recipe].steps)
        fleets = zip(range(ARRIVAL_SEEDS), cycle(ARRIVALS))
        runs = results.of(job._replace(seed=seed, fleet=fleet) for seed, fleet in fleets)
        warned = sum(bool(run.named) for run in runs)
        excluded = sum(bool(run.excluded) for run in runs)
        repeats = max(run.repeats or 0.0 for run in runs)
        yield f"| {RECIPES[recipe].title} | {len(runs)} | {warned} | {excluded} | {repeats:.1%} |"


def private_table(results: Results) -> Iterator[str]:
    """Yield in Markdown the accuracy on each site's classes, with Atoll and with synchronous training."""
    yield "| Accuracy in % | Site A | Site B | Synchronous, A | Synchronous, B |\n|---|---|---|---|---|"
    for fleet, title in PRIVATE_FLEETS.items():
        baseline = solo_job("cnn")._replace(fleet=fleet)
        both = results.of_seeds([baseline._replace(atoll=True), baseline], SEEDS)
        cells = [spread([100 * run.accuracies[site] for run in runs], ".0f") for runs in both for site in (0, 1)]
        yield f"| {title} | {' | '.join(cells)} |"


TABLES = {"short": short_runs.tables, "faults": faults_table, "arrivals": arrivals_table, "private": private_table}


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print what short runs, a faulty site, arrivals and private data cost. Runs the trials that are missing."""

    tables: tuple[str, ...] = option(f"Table to print; can be repeated. Default: all of {', '.join(TABLES)}.", ())
    again: bool = option("Repeat the trials of Atoll. Baselines are kept.", False)
    results: Path = RESULTS
    data: Path = option("Folder that keeps the pretrained weights of the fine-tunings.", OUT)
    jobs: int = option("Trials that run at the same time, on one core each.", 2)


def main(options: Options) -> int:
    """Train and print."""
    check_between("jobs", options.jobs, 1, 1024)
    tables = [TABLES[check_choice("table", name, tuple(TABLES))] for name in options.tables or TABLES]
    with stored_trials(options.results, options.data, again=options.again, jobs=options.jobs) as results:
        for table in tables:
            print(*table(results), "", sep="\n", flush=True)
    return 0
