"""The fleets and recipes of the trials, and their stored outcomes."""

from __future__ import annotations

import functools
import json
import math
import multiprocessing
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import asdict, fields, replace
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch

from atoll.errors import DataError
from atoll.protocol.config import Method, check_choice
from benchmarks.common import OUT, ROOT, circumstances
from benchmarks.conditions import CONDITIONS
from benchmarks.recipe.data import load_corpus
from benchmarks.speedup import arrivals
from benchmarks.speedup.faults import FAULTS
from benchmarks.speedup.other_recipes import ROWS, Mixture, NanoRecipe, TiedRecipe
from benchmarks.speedup.pretraining_task import Llama, Pretraining
from benchmarks.speedup.tasks import Images, Task, Text
from benchmarks.speedup.toy_tasks import Gan, SmallData
from benchmarks.speedup.trial import Machine, Outcome, Trial, data_parallel, decoupled
from benchmarks.speedup.tuning_tasks import Preferences, Prose

RESULTS = ROOT / "benchmarks" / "speedup" / "results.jsonl"
SEEDS = 3
ONE = Machine()
SITE_A = Machine(site=0)
SITE_B = Machine(site=1)
ELASTIC = Machine(elastic=True)
ARRIVALS = {
    "two-arrive": (ELASTIC, replace(ELASTIC, joins_at=120), replace(ELASTIC, joins_at=150)),
    "replaced": (
        ELASTIC,
        replace(ELASTIC, joins_at=100),
        replace(ELASTIC, joins_at=120, leaves_at=150),
        replace(ELASTIC, joins_at=155),
    ),
    "one-arrives": (ELASTIC, ELASTIC, replace(ELASTIC, joins_at=100)),
}
"""Fleets of healthy sites whose optimizers differ in age."""
FLEETS: dict[str, tuple[Machine, ...]] = {
    **{str(count): (ONE,) * count for count in (1, 2, 3, 4, 8)},
    "slow": (ONE, *[Machine(speed=0.25)] * 3),
    "1-4": tuple(Machine(elastic=True, joins_at=step) for step in (0, 24, 48, 72)),
    "2-8": (Machine(elastic=True),) * 2 + (Machine(elastic=True, borrowed=True),) * 6,
    **ARRIVALS,
    "private": (SITE_A, SITE_B),
    "private-small": (SITE_A, replace(SITE_B, batch=0.25)),
    **{fault: (ONE, ONE, ONE, Machine(fault=fault)) for fault in FAULTS},
}
"""Machines of each fleet. The first machine is the strongest."""


class Recipe(NamedTuple):
    """A task with its length and its learning rate. If its baseline is tuned, tuning starts at that rate."""

    title: str
    task: Callable[[Path], Task]
    steps: int
    lr: float


def _gpt(_: Path) -> Task:
    return Text("micro", load_corpus("stdlib"))


RECIPES = {
    "pretrain": Recipe("Pretraining", Pretraining, 1536, 8e-3),
    "llama": Recipe("Llama", functools.partial(Pretraining, model=Llama), 1536, 16e-3),
    "llama-muon": Recipe("Llama, Muon", functools.partial(Pretraining, model=Llama, inner="muon"), 1536, 8e-3),
    "nano": Recipe("In the style of nanochat", NanoRecipe, 1024, 0.02),
    "tied": Recipe("Tied, with QK norm and a stable rate", TiedRecipe, 1024, 8e-3),
    "experts": Recipe("Mixture of experts", functools.partial(Pretraining, model=Mixture, rows=ROWS), 1024, 8e-3),
    "gpt": Recipe("GPT, AdamW", _gpt, 768, 0.016),
    "faults": Recipe("GPT, with one faulty site of four", _gpt, 768, 0.016),
    "cnn": Recipe("CNN, SGD", lambda _: Images(), 768, 0.02),
    "sft": Recipe("Pretrained GPT, low learning rate", Prose, 384, 3e-4),
    "sft-best": Recipe("Pretrained GPT, best learning rate", Prose, 384, 2.4e-3),
    "dpo": Recipe("DPO with LoRA, low learning rate", Preferences, 384, 1e-3),
    "gan": Recipe("Tiny GAN", lambda _: Gan(), 600, 5e-4),
    "small-data": Recipe("Classifier, 2,048 samples", lambda _: SmallData(), 640, 1e-2),
    "tutorial": Recipe("MLP", lambda _: arrivals.tutorial(), 400, 1e-2),
    "wide-output": Recipe("MLP with 4,096 outputs", lambda _: arrivals.wide_output(), 400, 1e-2),
    "byte-gpt": Recipe("GPT", lambda _: arrivals.byte_gpt(), 400, 8e-3),
}


class Job(NamedTuple):
    """One trial, and its key in the results."""

    recipe: str
    steps: int
    lr: float
    seed: int = 0
    fleet: str = "1"
    atoll: bool = False
    settings: str = ""
    batches: int = 0
    """If above 0, the length in batches of the whole fleet. It replaces `steps`."""
    batch: float = 1.0
    """Factor on the batch of every machine."""
    accumulation: int = 0
    """If above 0, the fleet divides the recipe's batches, each of which has this many parts."""
    decay_factor: float = 1.0
    kills: int = 0
    translated: bool = False
    """Whether the run gets the recipe's batch as `recipe_batch_tokens`."""
    outage_rounds: int = 0
    condition: str = ""
    """One of CONDITIONS; empty: copies, links and merges are instant."""


def solo_job(recipe: str) -> Job:
    """Return the job in which one machine trains a recipe without Atoll."""
    return Job(recipe, RECIPES[recipe].steps, RECIPES[recipe].lr)


PRETRAINING = solo_job("pretrain")._replace(decay_factor=0.25)
"""Data-parallel pretraining, with the best learning rate and decay that `benchmarks.paper.gap --tune` found."""


@functools.cache
def task_of(recipe: str, data: Path) -> Task:
    """Load a task once per process."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Moments of rare tokens decay into denormals, which are slow.
    return RECIPES[recipe].task(data)


def train(job: Job, data: Path) -> Outcome:
    """Run one trial."""
    task = task_of(job.recipe, data)
    settings = dict(map(setting_of, job.settings.split()))
    if job.translated:
        settings["recipe_batch_tokens"] = task.rows * task.row_tokens
    machines = tuple(replace(machine, batch=machine.batch * job.batch) for machine in FLEETS[job.fleet])
    trial = Trial(machines=machines, steps=job.steps, batches=job.batches, seed=job.seed, lr=job.lr, settings=settings)
    trial = replace(trial, by_epochs=job.accumulation > 0, accumulation=max(1, job.accumulation))
    trial = replace(trial, decay_factor=job.decay_factor, kills=job.kills, outage_rounds=job.outage_rounds)
    trial = replace(trial, condition=CONDITIONS[job.condition] if job.condition else None)
    trial = replace(trial, counts_repeats=job.fleet in ARRIVALS)
    return decoupled(trial, task) if job.atoll else data_parallel(trial, task)


SETTING_NAMES = (
    *(field.name for field in fields(Method)),
    "learners",
    "grace_factor",
    "band_rows",
    "spectral_power",
    "keeps_adam_rate",
    "update_ratio_gate",
    "keep_recipe",
    "purpose",
)


def setting_of(word: str) -> tuple[str, Any]:
    """Parse NAME=VALUE. Raises ConfigError."""
    name, _, value = word.partition("=")
    check_choice("setting", name, SETTING_NAMES)
    try:
        return name, json.loads(value)
    except ValueError:
        return name, value


class Results:
    """Stored outcomes by job. The newest line of a job counts. again: repeat the trials of Atoll."""

    def __init__(self, path: Path, data: Path, pool: Executor, *, again: bool) -> None:
        self._path = path
        self._data = data
        self._pool = pool
        self._circumstances = {key: value for key, value in circumstances().items() if key in ("commit", "processor")}
        try:
            lines = map(json.loads, path.read_text().splitlines() if path.exists() else [])
            self.stored = {Job(**line["job"]): Outcome(**line["outcome"]) for line in lines}
        except (ValueError, KeyError, TypeError) as error:
            raise DataError(f"results={str(path)!r} is not a file of trials ({error}); give another path") from error
        self._to_repeat = {job for job in self.stored if again and job.atoll}

    def of(self, jobs: Iterable[Job]) -> list[Outcome]:
        """Return the outcomes of these jobs; run and store those that are missing."""
        jobs = list(jobs)
        missing = [job for job in dict.fromkeys(jobs) if job not in self.stored or job in self._to_repeat]
        self._to_repeat.difference_update(missing)
        futures = {self._pool.submit(train, job, self._data): job for job in missing}
        for future in as_completed(futures):
            job = futures[future]
            outcome = future.result()
            self.stored[job] = outcome
            with self._path.open("a") as file:
                print(json.dumps({"job": job._asdict(), "outcome": asdict(outcome), **self._circumstances}), file=file)
            print(f"{job}: loss {outcome.loss:.4f}", file=sys.stderr)
        return [self.stored[job] for job in jobs]

    def of_seeds(self, jobs: Sequence[Job], seeds: int) -> list[list[Outcome]]:
        """Return the outcomes by job and seed. The missing ones run together, which keeps all cores busy."""
        outcomes = self.of(job._replace(seed=seed) for job in jobs for seed in range(seeds))
        return [outcomes[start : start + seeds] for start in range(0, len(outcomes), seeds)]

    def tuned(self, job: Job) -> Job:
        """Return the job with a learning rate that beats half and twice that rate, on the job's seed."""
        jobs = [job._replace(lr=job.lr * factor) for factor in (1, 0.5, 2)]
        losses = [outcome.loss for outcome in self.of(jobs)]
        best = jobs[losses.index(min(losses))]
        return job if best == job else self.tuned(best)


@contextmanager
def stored_trials(path: Path, data: Path = OUT, *, again: bool, jobs: int = 1) -> Iterator[Results]:
    """Yield results that train `jobs` missing trials at a time. An error cancels those that have not begun."""
    pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) if jobs > 1 else ThreadPoolExecutor(1)
    try:
        yield Results(path, data, pool, again=again)
    finally:
        pool.shutdown(cancel_futures=True)


def spread(values: Sequence[float], form: str = ".2f") -> str:
    """Format the mean and the standard deviation over seeds."""
    has_deviation = len(values) > 1 and all(map(math.isfinite, values))
    return f"{fmean(values):{form}}" + (f" ± {stdev(values):{form.lstrip('+')}}" if has_deviation else "")
