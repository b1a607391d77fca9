"""What is an extra machine worth? Trains small models on unequal fleets, with real state machines in virtual time.

    python -m benchmarks.speedup   # the tables, and docs/images/speedup.png
    python -m benchmarks.speedup --recipes gpt --fleets 16 --seeds 1
    python -m benchmarks.speedup --recipes gpt --fleets 4 --settings bits=1
    python -m benchmarks.speedup --recipes gpu --seeds 1   # needs a CUDA device
    python -m benchmarks.speedup --short

Speedup is how many times longer the strongest machine would have to train by itself, without Atoll, to reach the same
held-out loss. Every solo length has its own complete schedule and its own tuned learning rate. All fleets use the best
rate of the shortest one. Trials are stored in benchmarks/speedup/results.jsonl: use --again after changing Atoll.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from operator import truediv
from pathlib import Path
from statistics import fmean

from atoll.common.options import option
from atoll.protocol.config import check_between, check_choice
from benchmarks.common import OUT, ROOT
from benchmarks.speedup import short_runs
from benchmarks.speedup.faults import FAULTS
from benchmarks.speedup.results import FLEETS, PRIVATE, RECIPES, RESULTS, Job, Results, speedup, spread, stored_trials
from benchmarks.speedup.trial import Machine, Outcome

TUNED_RECIPE = "gpt"
TUNED_FLEET = "4"
"""Data-parallel is also reported at its own best rate for this recipe, and for this fleet in the default recipes."""
LENGTHS = (1, 2, 4)
"""Solo lengths, as multiples of the recipe's steps. Longer ones are trained only if a fleet needs them."""
SPEEDUP_HEAD = "Fleet | Speedup | Over 1 machine with Atoll | Data-parallel | At its best rate | Loss vs. alone | Time"
LOSS_HEAD = "Fleet | Loss | Data-parallel | Share of its gain"
ACCURACY_HEAD = "Accuracy in % | Site A | Site B | Synchronous, A | Synchronous, B"
FAULT_HEAD = "The fourth site | Loss vs. three healthy sites | Detected in round | Excluded"


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print the speedup of each fleet. Runs the trials that are not stored yet."""

    recipes: tuple[str, ...] = option(
        "Recipe to train; can be repeated. Others: gpt-long, gpt-wide, fine-tune, lora, distilgpt2, languages, faults, "
        "gpu.",
        ("gpt", "muon", "cnn"),
    )
    fleets: tuple[str, ...] = option("Names in FLEETS. Default: those of each recipe.", ())
    seeds: int = 3
    settings: tuple[str, ...] = option("Settings of Atoll as NAME=VALUE, such as weighting=paper.", ())
    short: bool = option("Run short recipes whose rows the learners divide instead.", False)
    again: bool = option("Repeat the trials of Atoll. Baselines are kept.", False)
    results: Path = RESULTS
    data: Path = option("Folder with the data files for fine-tuning. They are downloaded if they are missing.", OUT)
    jobs: int = option("Trials that run at the same time, on one core each.", 2)


class Study:
    """The trials of one recipe."""

    def __init__(self, name: str, options: Options, results: Results) -> None:
        self.recipe = RECIPES[name]
        self.fleets = options.fleets or self.recipe.fleets
        self._options = options
        self._results = results
        solo = Job(name, self.recipe.steps, self.recipe.lr)
        self.solo = results.tuned(solo) if self.recipe.by_speedup else solo
        healthy_fleets = [fleet for fleet in self.fleets if fleet not in FAULTS]
        results.of_seeds([self.solo, *map(self.atoll, self.fleets), *map(self.parallel, healthy_fleets)], options.seeds)

    def atoll(self, fleet: str) -> Job:
        """Return the job of a fleet with Atoll."""
        return self.solo._replace(fleet=fleet, atoll=True, settings=" ".join(sorted(self._options.settings)))

    def parallel(self, fleet: str) -> Job:
        """Return the data-parallel job on the same tokens. Fleets with the same rows per step share one."""

        def rows(name: str) -> list[Machine]:
            return [
                replace(machine, speed=1.0, batch=machine.batch * machine.speed, thin=False)
                for machine in FLEETS[name][1]
            ]

        return self.solo._replace(fleet=next(name for name in FLEETS if rows(name) == rows(fleet)))

    def outcomes(self, job: Job) -> list[Outcome]:
        """Return the outcome for each seed."""
        return self._results.of_seeds([job], self._options.seeds)[0]

    def _speedups(self, job: Job) -> list[float]:
        losses = [outcome.loss for outcome in self.outcomes(job)]
        solos: list[dict[int, float]] = [{} for _ in losses]
        for length in LENGTHS:
            solo_outcomes = self.outcomes(self._results.tuned(self.solo._replace(steps=length * self.solo.steps)))
            for solo, outcome in zip(solos, solo_outcomes, strict=True):
                solo[length] = outcome.loss
            if length > 1 and all(loss >= solo[length] for loss, solo in zip(losses, solos, strict=True)):
                break
        return list(map(speedup, losses, solos, strict=True))

    def table(self) -> Iterator[str]:
        """Yield the lines of the results in Markdown."""
        loss = _losses(self.outcomes(self.solo))
        yield f"{self.recipe.title}: {self.solo.steps} steps at rate {self.solo.lr:g}. Alone, the loss is {loss}.\n"
        for head, group in groupby(self.fleets, self._head):
            yield f"| {head} |\n" + "|---" * (head.count("|") + 1) + "|"
            yield from (f"| {' | '.join((FLEETS[fleet][0], *self._cells(fleet)))} |" for fleet in group)
            yield ""

    def _head(self, fleet: str) -> str:
        if fleet in FAULTS:
            return FAULT_HEAD
        if self.outcomes(self.atoll(fleet))[0].accuracies:
            return ACCURACY_HEAD
        return SPEEDUP_HEAD if self.recipe.by_speedup else LOSS_HEAD

    def _cells(self, fleet: str) -> Sequence[str]:
        return {
            SPEEDUP_HEAD: self._speedup_cells,
            LOSS_HEAD: self._loss_cells,
            ACCURACY_HEAD: self._accuracy_cells,
            FAULT_HEAD: self._fault_cells,
        }[self._head(fleet)](fleet)

    def _speedup_cells(self, fleet: str) -> Sequence[str]:
        runs = self.outcomes(self.atoll(fleet))
        ours = self._speedups(self.atoll(fleet))
        parallel = self.parallel(fleet)
        over_one = (
            spread(list(map(truediv, ours, self._speedups(self.atoll("1")), strict=True))) if "1" in self.fleets else ""
        )
        tunes = self.solo.recipe == TUNED_RECIPE or (fleet == TUNED_FLEET and self.solo.recipe in Options.recipes)
        tuned = _capped(self._speedups(self._results.tuned(parallel))) if tunes else ""
        time = f"{fmean(run.time for run in runs) / self.solo.steps:.2f}"
        change = _changes(runs, self.outcomes(self.solo))
        return _capped(ours), over_one, _capped(self._speedups(parallel)), tuned, change, time

    def _loss_cells(self, fleet: str) -> Sequence[str]:
        alone, ours, parallel = map(self.outcomes, (self.solo, self.atoll(fleet), self.parallel(fleet)))
        gains = [fmean(a.loss - b.loss for a, b in zip(alone, runs, strict=True)) for runs in (ours, parallel)]
        return _losses(ours), _losses(parallel), f"{gains[0] / gains[1]:.0%}" if gains[1] > 0 else ""

    def _fault_cells(self, fleet: str) -> Sequence[str]:
        runs = self.outcomes(self.atoll(fleet))
        named = ", ".join(f"{run.named['l3']:.0f}" if "l3" in run.named else "never" for run in runs)
        excluded = f"{sum('l3' in run.excluded for run in runs)} of {len(runs)}"
        return _changes(runs, self.outcomes(self.atoll("3"))), named, excluded

    def _accuracy_cells(self, fleet: str) -> Sequence[str]:
        both = self.outcomes(self.atoll(fleet)), self.outcomes(self.parallel(fleet))
        return [spread([100 * run.accuracies[site] for run in runs], ".0f") for runs in both for site in (0, 1)]


def _capped(speedups: Sequence[float]) -> str:
    """Format speedups, unless they lie beyond the longest solo run."""
    return f"over {LENGTHS[-1]}" if fmean(speedups) > LENGTHS[-1] else spread(speedups)


def _losses(runs: Sequence[Outcome]) -> str:
    others = [run.other_loss for run in runs if run.other_loss is not None]
    return spread([run.loss for run in runs], ".3f") + (f" (other text: {spread(others)})" if others else "")


def _changes(runs: Sequence[Outcome], base: Sequence[Outcome]) -> str:
    return spread([run.loss / other.loss - 1 for run, other in zip(runs, base, strict=True)], "+.1%")


def draw(studies: Sequence[Study], path: Path) -> None:
    """Draw the training loss of the strongest machine over time, averaged over the seeds."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(3 + 3.2 * len(studies), 3.6), layout="constrained")
    legend = {}
    for axes, study in zip(figure.subplots(1, len(studies), squeeze=False)[0], studies, strict=True):
        lines = [("alone, without Atoll", study.solo, "k:")]
        if TUNED_FLEET in study.fleets:
            lines.append(("4 equal, data-parallel", study.parallel(TUNED_FLEET), "k--"))
        shared = [fleet for fleet in study.fleets if fleet not in PRIVATE]  # A site's loss covers only its own data.
        lines += [(FLEETS[fleet][0], study.atoll(fleet), f"C{list(FLEETS).index(fleet) % 10}") for fleet in shared]
        for label, job, style in lines:
            curve = list(map(fmean, zip(*(outcome.curve for outcome in study.outcomes(job)), strict=True)))
            times = [(point + 0.5) * job.steps / len(curve) for point in range(len(curve))]
            # The first two points would flatten the rest of the curve.
            [legend[label]] = axes.plot(times[2:], curve[2:], style, linewidth=1.3)
        axes.set(title=study.recipe.title, xlabel="time, in steps of the strongest machine", ylabel="training loss")
    figure.legend(legend.values(), legend.keys(), loc="outside right center", frameon=False)
    path.parent.mkdir(exist_ok=True)
    figure.savefig(path, dpi=110)


def main(options: Options) -> int:
    """Run, print and draw."""
    check_between("seeds", options.seeds, 1, 100)
    check_between("jobs", options.jobs, 1, 1024)
    for kind, names, choices in (("recipe", options.recipes, RECIPES), ("fleet", options.fleets, FLEETS)):
        for name in names:
            check_choice(kind, name, tuple(choices))
    studies = []
    with stored_trials(options.results, options.data, again=options.again, jobs=options.jobs) as results:
        if options.short:
            print("\n".join(short_runs.tables(results, options.seeds)))
            return 0
        for name in options.recipes:
            studies.append(Study(name, options, results))
            print("\n".join(studies[-1].table()), flush=True)
    is_default = replace(options, again=False, jobs=Options.jobs) == Options()
    picture = (ROOT / "docs/images" if is_default else OUT) / "speedup.png"
    draw(studies, picture)
    print(f"Loss over time: {picture.relative_to(ROOT)}")
    return 0
