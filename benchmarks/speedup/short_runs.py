"""Outside pretraining, do learners reproduce the recipe's result? And what does a wrong purpose cost?"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean

from benchmarks.speedup.results import RECIPES, SEEDS, Job, Results, solo_job, spread

SHORT_RECIPES = ("gan", "small-data", "sft", "sft-best", "dpo")
FLEETS = ("2", "4")
BY_STEPS = ("gan",)
"""In these recipes, each learner makes all steps. In the others, they divide the epochs."""


def tables(results: Results) -> Iterator[str]:
    """Yield the lines of both tables in Markdown."""
    yield "| Recipe | Loss alone | 2 learners | 4 learners |\n|---|---|---|---|"
    for name in SHORT_RECIPES:
        alone = spread(_losses(results, solo_job(name)), ".3f")
        cells = [_change(results, _divided(name, fleet)) for fleet in FLEETS]
        yield f"| {RECIPES[name].title} | {alone} | {' | '.join(cells)} |"
    yield "\n| Two learners | By default | With `--purpose fine-tuning` |\n|---|---|---|"
    for title, job in _unclear_purposes().items():
        cells = [_change(results, job._replace(settings=settings)) for settings in ("", "purpose=fine-tuning")]
        yield f"| {title} | {' | '.join(cells)} |"


def _divided(name: str, fleet: str) -> Job:
    return solo_job(name)._replace(fleet=fleet, atoll=True, accumulation=int(name not in BY_STEPS))


def _with_batch(name: str) -> Job:
    solo = solo_job(name)
    return solo._replace(fleet="2", atoll=True, translated=True, batch=0.5, batches=solo.steps)


def _unclear_purposes() -> dict[str, Job]:
    return {
        "A pretraining that states no batch": _divided("gpt", "2"),
        "A fine-tuning that states its batch": _with_batch("sft-best"),
        "A classifier on small data that states its batch": _with_batch("small-data"),
    }


def _losses(results: Results, job: Job) -> list[float]:
    [outcomes] = results.of_seeds([job], SEEDS)
    return [outcome.loss for outcome in outcomes]


def _change(results: Results, job: Job) -> str:
    """Return a job's loss, and how far its mean is above that of training alone."""
    losses = _losses(results, job)
    change = fmean(losses) / fmean(_losses(results, solo_job(job.recipe))) - 1
    return f"{spread(losses, '.3f')} ({change:+.1%})"
