"""The paper's main experiment: do learners pretrain as well as data-parallel training, at the same batch and tokens?

    python -m benchmarks.paper.gap                      # the stored table, and docs/images/gap.svg
    python -m benchmarks.paper.gap --rows 8 --seeds 3   # first trains the trials of this row that are missing
    python -m benchmarks.paper.gap --rows 8 --tune      # first tunes its baseline
    python -m benchmarks.paper.gap --condition far      # the trials with the timing of benchmarks/conditions.py

The gap is the held-out loss above the baseline's. Atoll gets the baseline's best stored recipe, and merges every 24
steps. Each row runs with `--recipe-batch-tokens` and without it. Training needs `tokenizers`, g++ and the Debian
package dict-gcide, and takes minutes per trial.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, product, takewhile
from math import inf
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from atoll.common.options import option
from atoll.protocol.config import check_between, check_choice
from atoll.syncer.first_join import config_in
from benchmarks import charts
from benchmarks.cli import run_module
from benchmarks.common import OUT, ROOT
from benchmarks.conditions import CONDITIONS
from benchmarks.speedup.results import FLEETS, RECIPES, RESULTS, Job, Results, setting_of, spread, stored_trials
from benchmarks.speedup.trial import DOWN_STEPS

PAPER = "apply=overwrite merge=rda weighting=paper"
PAPER_OUTER = tuple(
    f"outer_lr={lr} outer_momentum={momentum}"
    for lr, momentum in [*product((0.4, 0.7, 1.0), (0.5, 0.8)), (0.2, 0.8), (0.2, 0.9)]
)
UNSLICED = "fragments=6"
"""With 24 fragments, the layout would cut this small model's matrices into slices. A large model's stay whole."""
MODELS = {"pretrain": "GPT", "llama": "Llama"}


class Row(NamedTuple):
    """One comparison."""

    title: str
    recipe: str = "pretrain"
    learners: int = 8
    settings: str = ""
    kills: int = 0
    outage_rounds: int = 0
    fleet: str = ""
    """One of FLEETS, if the learners are not equal ones on fast links."""
    batch: int = 1
    """The fleet's total batch, divided by the recipe's. The run has fewer steps, and the baseline is tuned again."""
    against: str | None = None
    """If given, the baseline is the same fleet with these settings, and without faults."""
    sweep: tuple[str, ...] = ()
    """Further settings that `--tune` tries on the first seed. The best stored one counts."""
    translations: tuple[bool, ...] = (True, False)


def _any_fleet(title: str, fleet: str, expected: int, recipe: str = "pretrain") -> Row:
    """Return the row of a fleet that divides the batch among the expected learners, and trains the recipe's tokens."""
    settings = f"learners={expected}"
    return Row(f"{MODELS[recipe]}, {title}", recipe, expected, settings, fleet=fleet, translations=(True,))


FLEET_ROWS = {str(n): Row(f"GPT, {n} learners", learners=n) for n in (2, 8, 16, 32)}
AVERAGING: dict[str, Any] = {"learners": 2, "settings": "merge=average", "translations": (False,)}
OUTAGE: dict[str, Any] = {"recipe": "pretrain-long", "against": "", "translations": (True,)}
ROWS = FLEET_ROWS | {
    "long": Row("GPT, 8 learners, 6,144 steps", "pretrain-long"),
    "wide": Row("GPT, 8 learners, width 128, 3,072 steps", "pretrain-128"),
    "large": Row("GPT, 8 learners, 2M parameters", "pretrain-256"),
    "double": Row("GPT, 8 learners, twice the recipe's batch", batch=2),
    "kills": Row("GPT, 8 learners, 64 kills, against no kills", kills=64, against=""),
    **{
        f"outage-{n}": Row(
            f"GPT, 8 learners, {n} of 256 rounds without merges, against none", outage_rounds=n, **OUTAGE
        )
        for n in (10, 50, 200)
    },
    "unequal": Row("GPT, 8 unequal learners", fleet="unequal", settings="quorum=1"),
    "slow": _any_fleet("speeds 4:1:1:1", "slow", 4),
    "slow-thin": _any_fleet("speeds 4:1:1:1, the slow sites on slow links", "slow-thin", 4),
    "speeds": _any_fleet("speeds 54:7:3", "speeds", 3),
    "one-large": _any_fleet("batches 4:1:1:1", "one-large", 4),
    "sizes": _any_fleet("batches 54:7:3", "sizes", 3),
    "sizes-late": _any_fleet("batches 54:7:3, the largest site joins at 10%", "sizes-late", 3),
    "absent": _any_fleet("4 sites expected, 1 comes", "1", 4),
    "by-day": _any_fleet("4 sites expected, 16 by day", "4-16", 4),
    "down": _any_fleet("4 sites, no merges for a tenth of the run", "4", 4)._replace(outage_rounds=7),
    "failing": _any_fleet("8 sites, 64 kills", "8", 8)._replace(kills=64),
    "links": Row("GPT, 8 learners on slow links", fleet="8-thin"),
    "4-bits": Row("GPT, 8 learners, 4 bits", settings="bits=4", translations=(True,)),
    "bits": Row("GPT, 8 learners, 2 bits", settings="bits=2"),
    "paper": Row("GPT, 8 learners, the paper's rule", settings=PAPER, sweep=PAPER_OUTER, translations=(False,)),
    "muon": Row("GPT with Muon, 8 learners", "pretrain-muon"),
    **{f"llama-{n}": Row(f"Llama, {n} learners", "llama", n) for n in (2, 8, 16)},
    "llama-slow": _any_fleet("speeds 4:1:1:1", "slow", 4, "llama"),
    "llama-failing": _any_fleet("8 sites, 64 kills", "8", 8, "llama")._replace(kills=64),
    "llama-wide": Row("Llama, 8 learners, width 256, 768 steps", "llama-256", settings=UNSLICED),
    "bands": Row(
        "The same with bands of a quarter, against whole matrices",
        "llama-256",
        settings=f"{UNSLICED} band_rows=64",
        against=UNSLICED,
        translations=(True,),
    ),
    "llama-wide-long": Row("Llama, 8 learners, width 256, 1,536 steps", "llama-256-long", settings=UNSLICED),
    **{f"muon-{n}": Row(f"Llama with Muon, {n} learners", "llama-muon", n) for n in (2, 8)},
    "muon-average": Row("Llama with Muon, 2 learners, plain averaging", "llama-muon", **AVERAGING),
    "no-decay": Row("Llama with Muon, 2 learners, no weight decay, 384 steps", "llama-muon-short", 2),
    "no-decay-average": Row("The same with plain averaging", "llama-muon-short", **AVERAGING),
}
OVERVIEW = {
    "2 equal sites": "2",
    "8 equal sites": "8",
    "4 sites, three at a quarter of the speed": "slow",
    "8 sites, killed 64 times": "failing",
}
"""The fleets of the README, each with the name of its row for the GPT."""
LARGE_MODEL_PARAMETERS = 1e9
LARGE_MODEL_STEP_S = 2.0
ORDINARY_LINK_BITS_PER_S = 1e9


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print the gap between Atoll and data-parallel pretraining, and draw it over the number of learners."""

    rows: tuple[str, ...] = option(f"Row to train; can be repeated. Default: all of {', '.join(ROWS)}.", ())
    seeds: int = option("Train until each row has this many seeds.", 0)
    tune: bool = option("Tune the baseline's learning rate and weight decay first, and the paper's outer step.", False)
    settings: tuple[str, ...] = option("Settings of Atoll as NAME=VALUE, such as merge=average.", ())
    condition: str = option("Timing of Atoll's trials: near or far. Default: instant copies, links and merges.", "")
    again: bool = option("Repeat the trials of Atoll. Baselines are kept.", False)
    results: Path = RESULTS


def _stored_baselines(recipe: str, results: Results, batch: int = 1) -> list[Job]:
    """Return the stored baselines of the first seed, best first.

    Those with the most seeds come first, by their mean loss. The best rate on one seed may be unstable on another.
    """

    def rank(job: Job) -> tuple[int, float]:
        stored_jobs = takewhile(results.stored.__contains__, (job._replace(seed=seed) for seed in count()))
        losses = [results.stored[stored_job].loss for stored_job in stored_jobs]
        return -len(losses), fmean(losses)

    first = Job(recipe, RECIPES[recipe].steps // batch, RECIPES[recipe].lr, batch=batch)
    jobs = [job for job in results.stored if job._replace(lr=first.lr, decay_factor=1.0) == first]
    return sorted(jobs, key=rank) or [first]


def _tune(row: Row, results: Results) -> None:
    """Find the best learning rate within a factor of 2, and then try a quarter and three times the decay."""
    best = results.tuned(_stored_baselines(row.recipe, results, row.batch)[0]._replace(decay_factor=1.0))
    results.of(best._replace(decay_factor=factor) for factor in (0.25, 3.0))


def _candidates(row: Row, options: Options, results: Results) -> list[Job]:
    """Return Atoll's job at the baseline's best recipe, once for each setting of the row's sweep."""
    job = _stored_baselines(row.recipe, results)[0]._replace(fleet=row.fleet or str(row.learners), atoll=True)
    job = job._replace(batch=row.batch / row.learners, steps=job.steps // row.batch, condition=options.condition)
    if row.fleet:
        job = job._replace(batches=job.steps)  # Slow machines must not shorten the run.
    variants = (["interval=24", row.settings, swept, *options.settings] for swept in row.sweep or ("",))
    return [job._replace(settings=" ".join(filter(None, words))) for words in variants]


def _jobs(row: Row, options: Options, results: Results, *, translated: bool) -> tuple[Job, Job]:
    """Return the baseline's job and Atoll's. A run with kills lasts longer, so that it computes as many tokens."""
    baseline = _stored_baselines(row.recipe, results, row.batch)[0]
    stored = results.stored
    if row.against is not None:
        baseline = _candidates(row._replace(settings=row.against), options, results)[0]._replace(translated=translated)
    ours = min(_candidates(row, options, results), key=lambda job: stored[job].loss if job in stored else inf)
    steps = ours.steps + row.kills * DOWN_STEPS // row.learners
    return baseline, ours._replace(kills=row.kills, outage_rounds=row.outage_rounds, steps=steps, translated=translated)


def _gaps(row: Row, options: Options, results: Results, *, translated: bool) -> list[float]:
    """Return the gap of each stored seed."""
    jobs = _jobs(row, options, results, translated=translated)
    stored = results.stored
    pairs = takewhile(set(stored).issuperset, ([job._replace(seed=seed) for job in jobs] for seed in count()))
    return [stored[ours].loss / stored[baseline].loss - 1 for baseline, ours in pairs]


def _cell(gaps: list[float]) -> str:
    if not gaps:
        return "not measured"
    return spread(gaps, "+.1%") + {1: " (1 seed)", 2: " (2 seeds)"}.get(len(gaps), "")


def table(options: Options, results: Results) -> Iterator[str]:
    """Yield the lines of the results in Markdown. The baseline's loss is that of the first seed."""
    yield "| Run | Gap | Unchanged optimizer | Baseline's loss | Baseline recipes tried |\n" + "|---" * 5 + "|"
    for row in ROWS.values():
        gaps = {flag: _cell(_gaps(row, options, results, translated=flag)) for flag in row.translations}
        tried = [
            results.stored[job].loss
            for job in _stored_baselines(row.recipe, results, row.batch)
            if job in results.stored
        ]
        baseline = (f"{tried[0]:.3f}", str(len(tried))) if tried and row.against is None else ("", "")
        yield f"| {' | '.join((row.title, gaps.get(True, ''), gaps.get(False, ''), *baseline))} |"


def _time(row: Row, options: Options, results: Results) -> float:
    """Return the mean time of a row's three seeds, relative to that of its baseline."""
    baseline, ours = _jobs(row, options, results, translated=True)
    return fmean(results.stored[ours._replace(seed=seed)].time for seed in range(3)) / baseline.steps


def _perfect_network_time(row: Row) -> float:
    """Return the relative time of data-parallel training that splits batches by speed and waits for killed sites."""
    _, machines = FLEETS[row.fleet or str(row.learners)]
    steps = RECIPES[row.recipe].steps
    return 1 / fmean(machine.speed for machine in machines) + row.kills * DOWN_STEPS / steps


def _ordinary_link_time(row: Row) -> float:
    """Return a lower bound on data-parallel time over ordinary links: a bf16 ring all-reduce hides all computation."""
    sent_share = 2 * (row.learners - 1) / row.learners
    all_reduce_s = sent_share * 16 * LARGE_MODEL_PARAMETERS / ORDINARY_LINK_BITS_PER_S
    return all_reduce_s / LARGE_MODEL_STEP_S


def overview(options: Options, results: Results) -> Iterator[str]:
    """Yield the README's table in Markdown."""
    times = "Time with Atoll | Data-parallel, 1 Gbit/s | Data-parallel, perfect network"
    yield f"| Fleet | {times} | Gap, GPT | Gap, Llama |\n" + "|---" * 6 + "|"
    for title, name in OVERVIEW.items():
        gpt = ROWS[name]
        cells = [title, f"{_time(gpt, options, results):.2f}"]
        cells += [f"{_ordinary_link_time(gpt):.0f}", f"{_perfect_network_time(gpt):.2f}"]
        cells += [_cell(_gaps(row, options, results, translated=True)) for row in (gpt, ROWS[f"llama-{name}"])]
        yield f"| {' | '.join(cells)} |"


def _curve(title: str, options: Options, results: Results, *, translated: bool) -> charts.Curve:
    """Return the mean gap over the number of learners, with a dot for each seed."""
    gaps = {row.learners: _gaps(row, options, results, translated=translated) for row in FLEET_ROWS.values()}
    sizes = [learners for learners, own in gaps.items() if own]
    points = [(learners, 100 * gap) for learners in sizes for gap in gaps[learners]]
    return charts.Curve(title, sizes, [100 * fmean(gaps[learners]) for learners in sizes], points)


def draw(options: Options, results: Results, path: Path) -> None:
    """Draw the gap of the GPT."""
    sizes = [row.learners for row in FLEET_ROWS.values()]
    curves = [
        _curve("Atoll", options, results, translated=True),
        charts.Curve("data-parallel", sizes, [0] * len(sizes)),
        _curve("Atoll without its translation", options, results, translated=False),
    ]
    title = "Held-out loss above data-parallel training, a dot per seed"
    ticks = [(n, str(n)) for n in sizes]
    figure = charts.percentages(title, curves, ticks, "learners")
    figure.axes[0].autoscale(axis="y")
    figure.axes[0].yaxis.set_major_formatter("{x:g}%")
    path.parent.mkdir(exist_ok=True)
    charts.save(figure, path)


def main(options: Options) -> int:
    """Train, print and draw."""
    check_choice("condition", options.condition, ("", *CONDITIONS))
    check_between("seeds", options.seeds, 0, 100)
    config_in({"run_id": "check", "interval": 24} | dict(map(setting_of, options.settings)))
    rows = [ROWS[check_choice("row", name, tuple(ROWS))] for name in options.rows or ROWS]
    with stored_trials(options.results, again=options.again) as results:
        for row in rows:
            if options.tune:
                _tune(row, results)
                results.of(_candidates(row, options, results) if row.sweep else ())
            for translated in row.translations:
                jobs = _jobs(row, options, results, translated=translated)
                seeds = options.seeds or len(_gaps(row, options, results, translated=translated))
                results.of(job._replace(seed=seed) for seed in range(seeds) for job in jobs)
    print("\n".join(table(options, results)))
    if options == Options():
        print("", *overview(options, results), sep="\n")
    picture = (ROOT / "docs/images" if options == Options() else OUT) / "gap.svg"
    draw(options, results, picture)
    print(f"The gap over the number of learners: {picture.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(run_module("benchmarks.paper.gap", Options, main, None))
