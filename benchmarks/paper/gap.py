"""The paper's main experiment: do learners pretrain as well as data-parallel training, at the same batch and tokens?

    python -m benchmarks.paper.gap                      # the stored table, and docs/images/gap.svg
    python -m benchmarks.paper.gap --rows 8 --seeds 3   # first trains the trials of this row that are missing
    python -m benchmarks.paper.gap --rows 8 --tune      # first tunes its baseline

The gap is the held-out loss above the baseline's. Atoll gets the baseline's best stored recipe, and merges every 24
steps. Training needs `tokenizers` and the Debian package dict-gcide, and takes minutes per trial.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, product, takewhile
from math import inf
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from atoll.common.options import option
from atoll.protocol.config import RunConfig, between, choice
from benchmarks import charts
from benchmarks.cli import run_module
from benchmarks.common import OUT, ROOT
from benchmarks.speedup.results import RECIPES, RESULTS, Job, Results, setting_of, spread, stored_trials
from benchmarks.speedup.trial import DOWN_STEPS

PAPER = "apply=overwrite merge=rda weighting=paper"
PAPER_OUTER = tuple(
    f"outer_lr={lr} outer_momentum={momentum}"
    for lr, momentum in [*product((0.4, 0.7, 1.0), (0.5, 0.8)), (0.2, 0.8), (0.2, 0.9)]
)


class Row(NamedTuple):
    """One comparison. With kills, the baseline is the same fleet without them."""

    title: str
    recipe: str = "pretrain"
    learners: int = 8
    settings: str = ""
    kills: int = 0
    sweep: tuple[str, ...] = ()
    """Further settings that `--tune` tries on the first seed. The best stored one counts."""


FLEET_ROWS = {str(n): Row(f"{n} learners", learners=n) for n in (2, 8, 16, 32)}
ROWS = FLEET_ROWS | {
    "long": Row("8 learners, 6,144 steps", "pretrain-long"),
    "wide": Row("8 learners, width 128, 3,072 steps", "pretrain-128"),
    "kills": Row("8 learners, 64 kills, against no kills", kills=64),
    "muon": Row("8 learners with Muon", "pretrain-muon"),
    "bits": Row("8 learners, 2 bits", settings="bits=2"),
    "paper": Row("8 learners, the paper's rule", settings=PAPER, sweep=PAPER_OUTER),
    "large": Row("8 learners, 2M parameters", "pretrain-256"),
}


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print the gap between Atoll and data-parallel pretraining, and draw it over the number of learners."""

    rows: tuple[str, ...] = option(f"Row to train; can be repeated. Default: all of {', '.join(ROWS)}.", ())
    seeds: int = option("Train until each row has this many seeds.", 0)
    tune: bool = option("Tune the baseline's learning rate and weight decay first, and the paper's outer step.", False)
    settings: tuple[str, ...] = option("Settings of Atoll as NAME=VALUE, such as merge=average.", ())
    again: bool = option("Repeat the trials of Atoll. Baselines are kept.", False)
    results: Path = RESULTS


def _tried(recipe: str, results: Results) -> list[Job]:
    """Return the stored baselines of the first seed, best first."""
    first = Job(recipe, RECIPES[recipe].steps, RECIPES[recipe].lr)
    jobs = [job for job in results.stored if job._replace(lr=first.lr, decay_factor=1.0) == first]
    return sorted(jobs, key=lambda job: results.stored[job].loss) or [first]


def _tune(recipe: str, results: Results) -> None:
    """Find the best learning rate within a factor of 2, and then try a quarter and three times the decay."""
    best = results.tuned(_tried(recipe, results)[0]._replace(decay_factor=1.0))
    results.of(best._replace(decay_factor=factor) for factor in (0.25, 3.0))


def _candidates(row: Row, options: Options, results: Results) -> list[Job]:
    """Return Atoll's job at the baseline's best recipe, once for each setting of the row's sweep."""
    job = _tried(row.recipe, results)[0]._replace(fleet=str(row.learners), atoll=True, batch=1 / row.learners)
    words = (["interval=24", row.settings, each, *options.settings] for each in row.sweep or ("",))
    return [job._replace(settings=" ".join(filter(None, each))) for each in words]


def _jobs(row: Row, options: Options, results: Results) -> tuple[Job, Job]:
    """Return the baseline's job and Atoll's. A run with kills lasts longer, so that it computes as many tokens."""
    baseline, stored = _tried(row.recipe, results)[0], results.stored
    ours = min(_candidates(row, options, results), key=lambda job: stored[job].loss if job in stored else inf)
    if not row.kills:
        return baseline, ours
    return ours, ours._replace(kills=row.kills, steps=ours.steps + row.kills * DOWN_STEPS // row.learners)


def _losses(jobs: tuple[Job, Job], results: Results) -> list[list[float]]:
    """Return the losses of both jobs, for each stored seed."""
    pairs = ([job._replace(seed=seed) for job in jobs] for seed in count())
    return [[results.stored[job].loss for job in pair] for pair in takewhile(set(results.stored).issuperset, pairs)]


def _gaps(losses: list[list[float]]) -> list[float]:
    return [ours / baseline - 1 for baseline, ours in losses]


def table(options: Options, results: Results) -> Iterator[str]:
    """Yield the lines of the results in Markdown."""
    yield "| Run | Gap | Baseline's loss | Atoll's loss | Seeds | Baseline recipes tried |\n" + "|---" * 6 + "|"
    for row in ROWS.values():
        if not (losses := _losses(_jobs(row, options, results), results)):
            yield f"| {row.title} | not measured | | | | |"
            continue
        means = " | ".join(f"{fmean(each):.3f}" for each in zip(*losses, strict=True))
        tried = len(_tried(row.recipe, results))
        yield f"| {row.title} | {spread(_gaps(losses), '+.1%')} | {means} | {len(losses)} | {tried} |"


def draw(options: Options, results: Results, path: Path) -> None:
    """Draw the mean gap and that of each seed."""
    gaps = {row.learners: _gaps(_losses(_jobs(row, options, results), results)) for row in FLEET_ROWS.values()}
    sizes = [learners for learners, own in gaps.items() if own]
    points = [(learners, 100 * gap) for learners in sizes for gap in gaps[learners]]
    curves = [
        charts.Curve("Atoll (a dot per seed)", sizes, [100 * fmean(gaps[learners]) for learners in sizes], points),
        charts.Curve("data-parallel", list(gaps), [0] * len(gaps)),
    ]
    title, ticks = "Held-out loss above data-parallel training, 0.17M parameters", [(n, str(n)) for n in gaps]
    figure = charts.percentages(title, curves, ticks, "learners")
    figure.axes[0].autoscale(axis="y")
    figure.axes[0].yaxis.set_major_formatter("{x:g}%")
    path.parent.mkdir(exist_ok=True)
    charts.save(figure, path)


def main(options: Options) -> int:
    """Train, print and draw."""
    between("seeds", options.seeds, 0, 100)
    RunConfig(run_id="check", steps=1, fragments=1, **{"interval": 24} | dict(map(setting_of, options.settings)))
    rows = [ROWS[choice("row", name, tuple(ROWS))] for name in options.rows or ROWS]
    with stored_trials(options.results, again=options.again) as results:
        for row in rows:
            if options.tune:
                _tune(row.recipe, results)
                results.of(_candidates(row, options, results) if row.sweep else ())
            jobs = _jobs(row, options, results)
            seeds = options.seeds or len(_losses(jobs, results))
            results.of(job._replace(seed=seed) for seed in range(seeds) for job in jobs)
    print("\n".join(table(options, results)))
    picture = (ROOT / "docs/images" if options == Options() else OUT) / "gap.svg"
    draw(options, results, picture)
    print(f"The gap over the number of learners: {picture.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(run_module("benchmarks.paper.gap", Options, main, None))
