"""Do learners that divide a short recipe's rows reach that recipe's result? Solo runs keep its rate here."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from benchmarks.speedup.results import RECIPES, Job, Results, speedup, spread

SHORT_RECIPES = ("sft", "dpo", "classifier", "sft-best", "gpt")
SOLO_LENGTHS = (0.25, 0.5, 1)
"""Lengths of the solo runs, as shares of the recipe's steps."""
UNCHANGED = "keep_recipe=1"


def tables(results: Results, seeds: int) -> Iterator[str]:
    """Yield the lines of both tables in Markdown."""
    yield "| Recipe | Loss alone | 2 learners | 4 learners | 8 learners | 4 with `--keep-recipe` |\n" + "|---" * 6 + "|"
    for name in SHORT_RECIPES:
        jobs = [*(_divided(name, fleet) for fleet in "248"), _divided(name, "4")._replace(settings=UNCHANGED)]
        alone = spread([outcome.loss for outcome in results.of_seeds([_solo(name)], seeds)[0]], ".3f")
        yield f"| {RECIPES[name].title} | {alone} | {' | '.join(_cells(results, jobs, seeds))} |"
    names = "sft", "sft-best"
    yield f"\n| Run | {' | '.join(RECIPES[name].title for name in names)} |\n|---|---|---|"
    for title in _variants(names[0]):
        yield f"| {title} | {' | '.join(_cells(results, [_variants(name)[title] for name in names], seeds))} |"


def _solo(name: str) -> Job:
    return Job(name, RECIPES[name].steps, RECIPES[name].lr)


def _divided(name: str, fleet: str) -> Job:
    return _solo(name)._replace(fleet=fleet, atoll=True, accumulation=1)


def _variants(name: str) -> dict[str, Job]:
    solo = _solo(name)
    four = _divided(name, "4")
    return {
        "4 learners, if the recipe accumulates 4 batches": four._replace(accumulation=4),
        "4 learners that can merge only every 24 steps": four._replace(settings="interval=24"),
        "4 learners, of which one joins after 48 steps": _divided(name, "late"),
        "1 machine at twice the rate, for half the steps": solo._replace(steps=solo.steps // 2, lr=2 * solo.lr),
        "4 machines, data-parallel at twice the rate": solo._replace(steps=solo.steps // 4, lr=2 * solo.lr, fleet="4"),
    }


def _cells(results: Results, jobs: Sequence[Job], seeds: int) -> Iterator[str]:
    """Yield each job's speedup, with its mean loss. Its time includes the final round."""
    for job, runs in zip(jobs, results.of_seeds(jobs, seeds), strict=True):
        solo = _solo(job.recipe)
        solos = results.of_seeds([solo._replace(steps=int(share * solo.steps)) for share in SOLO_LENGTHS], seeds)
        curves = ({int(outcome.time): outcome.loss for outcome in of_seed} for of_seed in zip(*solos, strict=True))
        speedups = [speedup(run.loss, curve) / run.time for run, curve in zip(runs, curves, strict=True)]
        yield f"{spread(speedups)} ({sum(run.loss for run in runs) / seeds:.3f})"
