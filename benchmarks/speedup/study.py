"""What is an extra machine worth? Trains small models on unequal fleets, with real state machines in virtual time.

    python -m benchmarks.speedup   # the tables, and docs/images/speedup.png
    python -m benchmarks.speedup --recipes gpt --fleets 16 --seeds 1
    python -m benchmarks.speedup --recipes gpt --fleets 4 --settings bits=1

Speedup is how many times longer the strongest machine would have to train by itself, without Atoll, to reach the same
held-out loss. Every solo length has its own complete schedule and its own tuned learning rate. All fleets use the best
rate of the shortest one. Trials are stored in benchmarks/speedup/results.jsonl: use --again after changing Atoll.
"""

from __future__ import annotations

import functools
import json
import math
import multiprocessing
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, as_completed
from dataclasses import asdict, dataclass, fields, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch

from atoll.protocol.config import Method, between, choice
from benchmarks.common import OUT, ROOT, circumstances
from benchmarks.recipe.data import load_corpus
from benchmarks.speedup.tasks import Example, Images, Intents, Task, Text
from benchmarks.speedup.trial import Machine, Outcome, Trial, data_parallel, decoupled

ONE, SLOW, THIN = Machine(), Machine(speed=0.25), Machine(thin=True)
SITE_A, SITE_B = Machine(site=0), Machine(site=1)
FLEETS: dict[str, tuple[str, tuple[Machine, ...]]] = {
    "1": ("1 machine", (ONE,)),
    "2": ("2 equal", (ONE,) * 2),
    "4": ("4 equal", (ONE,) * 4),
    "half": ("1 + 1 at half the speed", (ONE, Machine(speed=0.5))),
    "slow": ("1 + 3 at a quarter of the speed", (ONE, *[SLOW] * 3)),
    "small": ("1 + 3 with a quarter of the batch", (ONE, *[Machine(batch=0.25)] * 3)),
    "thin": ("1 + 3 on thin links", (ONE, *[THIN] * 3)),
    "slow-thin": ("1 + 3 slow, on thin links", (ONE, *[replace(SLOW, thin=True)] * 3)),
    "16": ("16 equal", (ONE,) * 16),
    "all-thin": ("4 equal, all on thin links", (THIN,) * 4),
    "strong-thin": ("1 on a thin link + 1 slow", (THIN, SLOW)),
    "private": ("2 sites with private data", (SITE_A, SITE_B)),
    "private-small": ("site B has a quarter of the batch", (SITE_A, replace(SITE_B, batch=0.25))),
    "private-slow": ("site B has a quarter of the speed", (SITE_A, replace(SITE_B, speed=0.25))),
    "private-few": ("site B has a tenth of the rows", (SITE_A, replace(SITE_B, every_row=10))),
    "private-thin": ("site B is on a thin link", (SITE_A, replace(SITE_B, thin=True))),
}
"""Title and machines of each fleet. The first machine is the strongest."""
FEW = ("1", "4", "slow-thin")
TUNED_FLEET = "4"
"""Data-parallel is also reported at its own best rate for this fleet."""
LENGTHS = (1, 2, 4)
"""Solo lengths, as multiples of the recipe's steps. Longer ones are trained only if a fleet needs them."""


class Recipe(NamedTuple):
    """A task with its length, the rate at which tuning starts, and its default fleets."""

    title: str
    task: Callable[[Path], Task]
    steps: int
    lr: float
    fleets: tuple[str, ...] = FEW


def _gpt(_: Path) -> Task:
    return Text("micro", load_corpus("stdlib"))


PRIVATE = tuple(name for name in FLEETS if name.startswith("private"))
RECIPES = {
    "gpt": Recipe("GPT, AdamW", _gpt, 768, 0.016, (*list(FLEETS)[:8], "private")),
    "muon": Recipe("Example GPT, Muon", lambda _: Example(load_corpus("stdlib")), 768, 0.02),
    "cnn": Recipe("CNN, SGD", lambda _: Images(), 768, 0.02, FEW + PRIVATE),
    "gpt-long": Recipe("GPT, five times as long", _gpt, 3840, 0.008),
    "fine-tune": Recipe("Full fine-tuning", functools.partial(Intents, lora=False), 288, 8e-4),
    "lora": Recipe("LoRA", functools.partial(Intents, lora=True), 288, 0.008),
}


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print the speedup of each fleet. Runs the trials that are not stored yet."""

    recipes: tuple[str, ...] = ("gpt", "muon", "cnn")
    """Also: gpt-long, fine-tune, lora."""
    fleets: tuple[str, ...] = ()
    """Names in FLEETS. Default: those of each recipe."""
    seeds: int = 3
    settings: tuple[str, ...] = ()
    """Settings of Atoll as NAME=VALUE, such as weighting=paper."""
    again: bool = False
    """Repeat the trials of Atoll. Baselines are kept."""
    results: Path = ROOT / "benchmarks" / "speedup" / "results.jsonl"
    data: Path = OUT
    """Folder with the Banking77 files for fine-tuning. They are downloaded if they are missing."""
    jobs: int = 2
    """Trials that run at the same time, on one core each."""


class Job(NamedTuple):
    """One trial, and its key in the results."""

    recipe: str
    steps: int
    lr: float
    seed: int = 0
    fleet: str = "1"
    atoll: bool = False
    settings: str = ""


# ---------------------------------------------------------------- trials


@functools.cache
def task_of(recipe: str, data: Path) -> Task:
    """Load a task once per process."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # moments of rare tokens decay into denormals, which are slow
    return RECIPES[recipe].task(data)


def train(job: Job, data: Path) -> Outcome:
    """Run one trial."""
    settings = dict(map(setting_of, job.settings.split()))
    trial = Trial(machines=FLEETS[job.fleet][1], steps=job.steps, seed=job.seed, lr=job.lr, settings=settings)
    task = task_of(job.recipe, data)
    return decoupled(trial, task) if job.atoll else data_parallel(trial, task)


def setting_of(word: str) -> tuple[str, Any]:
    """Parse NAME=VALUE. Raises ConfigError."""
    name, _, value = word.partition("=")
    choice("setting", name, tuple(field.name for field in fields(Method)))
    try:
        return name, json.loads(value)
    except ValueError:
        return name, value


class Results:
    """Stored outcomes by job. The newest line of a job counts."""

    def __init__(self, options: Options, pool: Executor) -> None:
        self._options, self._pool = options, pool
        self._circumstances = {key: value for key, value in circumstances().items() if key in ("commit", "processor")}
        lines = map(json.loads, options.results.read_text().splitlines() if options.results.exists() else [])
        stored = {Job(**line["job"]): Outcome(**line["outcome"]) for line in lines}
        self._outcomes = {job: outcome for job, outcome in stored.items() if not (options.again and job.atoll)}

    def of(self, jobs: Iterable[Job]) -> list[Outcome]:
        """Return the outcomes of these jobs; run and store those that are missing."""
        jobs = list(jobs)
        missing = [job for job in dict.fromkeys(jobs) if job not in self._outcomes]
        futures = {self._pool.submit(train, job, self._options.data): job for job in missing}
        for future in as_completed(futures):
            job = futures[future]
            outcome = self._outcomes[job] = future.result()
            with self._options.results.open("a") as file:
                print(json.dumps({"job": job._asdict(), "outcome": asdict(outcome), **self._circumstances}), file=file)
            print(f"{job}: loss {outcome.loss:.4f}", file=sys.stderr)
        return [self._outcomes[job] for job in jobs]

    def tuned(self, job: Job) -> Job:
        """Return the job with a learning rate that beats half and twice that rate, on the job's seed."""
        jobs = [job._replace(lr=job.lr * factor) for factor in (1, 0.5, 2)]
        losses = [outcome.loss for outcome in self.of(jobs)]
        best = jobs[losses.index(min(losses))]
        return job if best == job else self.tuned(best)


# ---------------------------------------------------------------- the table


def speedup(loss: float, solo: Mapping[int, float]) -> float:
    """Return the solo length with this loss, interpolated in log(length). solo: loss by length.

    Beyond the measured lengths, the nearest segment is extended. NaN if the solo loss does not fall there.
    """
    segments = list(pairwise(sorted(solo.items())))
    (short, high), (long, low) = next((each for each in segments if loss >= each[1][1]), segments[-1])
    return float(short * (long / short) ** ((high - loss) / (high - low))) if high > low else math.nan


def spread(values: Sequence[float], form: str = ".2f") -> str:
    """Format the mean and the standard deviation over seeds."""
    known = len(values) > 1 and all(map(math.isfinite, values))
    return f"{fmean(values):{form}}" + (f" ± {stdev(values):{form.lstrip('+')}}" if known else "")


class Study:
    """The trials of one recipe."""

    def __init__(self, name: str, options: Options, results: Results) -> None:
        self.recipe = RECIPES[name]
        self.fleets = options.fleets or self.recipe.fleets
        self._options, self._results = options, results
        self.solo = results.tuned(Job(name, self.recipe.steps, self.recipe.lr))
        jobs = [self.solo, *map(self.atoll, self.fleets), *map(self.parallel, self.fleets)]
        results.of(job._replace(seed=seed) for job in jobs for seed in range(options.seeds))  # keeps all cores busy

    def atoll(self, fleet: str) -> Job:
        """Return the job of a fleet with Atoll."""
        return self.solo._replace(fleet=fleet, atoll=True, settings=" ".join(sorted(self._options.settings)))

    def parallel(self, fleet: str) -> Job:
        """Return the data-parallel job on the same tokens. Fleets with the same rows per step share one."""

        def rows(name: str) -> list[Machine]:
            return [replace(m, speed=1.0, batch=m.batch * m.speed, thin=False) for m in FLEETS[name][1]]

        return self.solo._replace(fleet=next(name for name in FLEETS if rows(name) == rows(fleet)))

    def outcomes(self, job: Job) -> list[Outcome]:
        """Return the outcome for each seed."""
        return self._results.of(job._replace(seed=seed) for seed in range(self._options.seeds))

    def _speedups(self, job: Job) -> str:
        losses = [outcome.loss for outcome in self.outcomes(job)]
        solos: list[dict[int, float]] = [{} for _ in losses]
        for length in LENGTHS:
            longer = self.outcomes(self._results.tuned(self.solo._replace(steps=length * self.solo.steps)))
            for solo, outcome in zip(solos, longer, strict=True):
                solo[length] = outcome.loss
            if length > 1 and all(loss >= solo[length] for loss, solo in zip(losses, solos, strict=True)):
                break
        speedups = list(map(speedup, losses, solos))
        return f"over {LENGTHS[-1]}" if fmean(speedups) > LENGTHS[-1] else spread(speedups)

    def _is_by_site(self, fleet: str) -> bool:
        return bool(self.outcomes(self.atoll(fleet))[0].accuracies)

    def table(self) -> Iterator[str]:
        """Yield the lines of the results in Markdown."""
        solo, title = self.outcomes(self.solo), self.recipe.title
        loss = spread([outcome.loss for outcome in solo], ".3f")
        yield f"{title}: {self.solo.steps} steps at rate {self.solo.lr:g}. Alone, the loss is {loss}.\n"
        if by_loss := [fleet for fleet in self.fleets if not self._is_by_site(fleet)]:
            yield "| Fleet | Speedup | Data-parallel | Loss vs. alone | Time |\n|---|---|---|---|---|"
            yield from map(self._speedup_row, by_loss)
            yield ""
        if by_site := [fleet for fleet in self.fleets if self._is_by_site(fleet)]:
            yield "| Accuracy in % | Site A | Site B | Synchronous, A | Synchronous, B |\n|---|---|---|---|---|"
            yield from map(self._accuracy_row, by_site)
            yield ""

    def _speedup_row(self, fleet: str) -> str:
        ours, parallel = self.outcomes(self.atoll(fleet)), self._speedups(self.parallel(fleet))
        if fleet == TUNED_FLEET and self.solo.recipe in Options.recipes:
            parallel += f" (tuned: {self._speedups(self._results.tuned(self.parallel(fleet)))})"
        gaps = [one.loss / alone.loss - 1 for one, alone in zip(ours, self.outcomes(self.solo), strict=True)]
        time = fmean(one.time for one in ours) / self.solo.steps
        cells = FLEETS[fleet][0], self._speedups(self.atoll(fleet)), parallel, spread(gaps, "+.1%"), f"{time:.2f}"
        return f"| {' | '.join(cells)} |"

    def _accuracy_row(self, fleet: str) -> str:
        both = self.outcomes(self.atoll(fleet)), self.outcomes(self.parallel(fleet))
        cells = [spread([100 * one.accuracies[site] for one in runs], ".0f") for runs in both for site in (0, 1)]
        return f"| {FLEETS[fleet][0]} | {' | '.join(cells)} |"


def draw(studies: Sequence[Study], path: Path) -> None:
    """Draw the training loss of the strongest machine over time, averaged over the seeds."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(3 + 3.2 * len(studies), 3.6), layout="constrained")
    legend = {}
    for axes, study in zip(figure.subplots(1, len(studies), squeeze=False)[0], studies, strict=True):
        lines = [("alone, without Atoll", study.solo, "k:")]
        if TUNED_FLEET in study.fleets:
            lines.append(("4 equal, data-parallel", study.parallel(TUNED_FLEET), "k--"))
        shared = [fleet for fleet in study.fleets if fleet not in PRIVATE]  # a site's loss covers only its own data
        lines += [(FLEETS[fleet][0], study.atoll(fleet), f"C{list(FLEETS).index(fleet) % 10}") for fleet in shared]
        for label, job, style in lines:
            curve = list(map(fmean, zip(*(outcome.curve for outcome in study.outcomes(job)), strict=True)))
            times = [(point + 0.5) * job.steps / len(curve) for point in range(len(curve))]
            [legend[label]] = axes.plot(times[2:], curve[2:], style, linewidth=1.3)  # the start would flatten the rest
        axes.set(title=study.recipe.title, xlabel="time, in steps of the strongest machine", ylabel="training loss")
    figure.legend(legend.values(), legend.keys(), loc="outside right center", frameon=False)
    path.parent.mkdir(exist_ok=True)
    figure.savefig(path, dpi=110)


def main(options: Options) -> None:
    """Run, print and draw."""
    between("seeds", options.seeds, 1, 100)
    between("jobs", options.jobs, 1, 1024)
    for kind, names, known in (("recipe", options.recipes, RECIPES), ("fleet", options.fleets, FLEETS)):
        for name in names:
            choice(kind, name, tuple(known))
    pool = ProcessPoolExecutor(options.jobs, multiprocessing.get_context("spawn"))
    try:
        results, studies = Results(options, pool), []
        for name in options.recipes:
            studies.append(Study(name, options, results))
            print("\n".join(studies[-1].table()), flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    is_default = replace(options, again=False, jobs=Options.jobs) == Options()
    picture = (ROOT / "docs/images" if is_default else OUT) / "speedup.png"
    draw(studies, picture)
    print(f"Loss over time: {picture.relative_to(ROOT)}")
