"""The fleets and recipes of the speedup benchmark, and the stored outcomes of their trials."""

from __future__ import annotations

import functools
import json
import math
import multiprocessing
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import asdict, fields, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

import torch

from atoll.errors import DataError
from atoll.protocol.config import Method, check_choice
from benchmarks.common import OUT, ROOT, circumstances
from benchmarks.conditions import CONDITIONS
from benchmarks.recipe.data import load_corpus
from benchmarks.speedup.faults import FAULTS
from benchmarks.speedup.other_recipes import ROWS, Mixture, NanoRecipe, TiedRecipe
from benchmarks.speedup.pretraining_task import Llama, Pretraining, TiedGpt
from benchmarks.speedup.tasks import Example, GpuText, Images, Intents, Languages, PretrainedText, Task, Text
from benchmarks.speedup.toy_tasks import Gan, SmallData
from benchmarks.speedup.trial import Machine, Outcome, Trial, data_parallel, decoupled
from benchmarks.speedup.tuning_tasks import Preferences, Prose

RESULTS = ROOT / "benchmarks" / "speedup" / "results.jsonl"
ONE = Machine()
SLOW = Machine(speed=0.25)
THIN = Machine(thin=True)
BORROWED = Machine(borrowed=True)
JITTERY = Machine(jitter=0.1)
LAGGING = Machine(jitter=0.1, speed=1 / 1.18)
SITE_A = Machine(site=0)
SITE_B = Machine(site=1)
FLEETS: dict[str, tuple[str, tuple[Machine, ...]]] = {
    "1": ("1 machine", (ONE,)),
    "2": ("2 equal", (ONE,) * 2),
    "4": ("4 equal", (ONE,) * 4),
    "half": ("1 + 1 at half the speed", (ONE, Machine(speed=0.5))),
    "slow": ("1 + 3 at a quarter of the speed", (ONE, *[SLOW] * 3)),
    "small": ("1 + 3 with a quarter of the batch", (ONE, *[Machine(batch=0.25)] * 3)),
    "thin": ("1 + 3 on slow links", (ONE, *[THIN] * 3)),
    "slow-thin": ("1 + 3 slow machines on slow links", (ONE, *[replace(SLOW, thin=True)] * 3)),
    "8": ("8 equal", (ONE,) * 8),
    "late": ("3 equal, and 1 that joins after 48 steps", (ONE, ONE, ONE, Machine(joins_at=48))),
    "16": ("16 equal", (ONE,) * 16),
    "32": ("32 equal", (ONE,) * 32),
    "3": ("3 equal", (ONE,) * 3),
    **{fault: (text, (ONE, ONE, ONE, Machine(fault=fault))) for fault, text in FAULTS.items()},
    "all-thin": ("4 equal, all on slow links", (THIN,) * 4),
    "8-thin": ("8 equal, all on slow links", (THIN,) * 8),
    "strong-thin": ("1 on a slow link + 1 slow", (THIN, SLOW)),
    **{f"4-{n}": (f"4, and {n} by day", (ONE,) * 4 + (BORROWED,) * (n - 4)) for n in (8, 16)},
    "1-4": ("1, and 3 unexpected", tuple(Machine(elastic=True, joins_at=step) for step in (0, 24, 48, 72))),
    "2-8": ("2, and 8 by day", (Machine(elastic=True),) * 2 + (Machine(elastic=True, borrowed=True),) * 6),
    "unequal": ("8 learners with 10% jitter, half of them 18% slower", (JITTERY,) * 4 + (LAGGING,) * 4),
    "private": ("2 sites with private data", (SITE_A, SITE_B)),
    "private-small": ("site B has a quarter of the batch", (SITE_A, replace(SITE_B, batch=0.25))),
    "private-slow": ("site B has a quarter of the speed", (SITE_A, replace(SITE_B, speed=0.25))),
    "private-few": ("site B has a tenth of the rows", (SITE_A, replace(SITE_B, every_row=10))),
    "private-thin": ("site B is on a slow link", (SITE_A, replace(SITE_B, thin=True))),
    "minority": ("3 sites, one with other data", (SITE_A, SITE_A, SITE_B)),
}
"""Title and machines of each fleet. The first machine is the strongest."""
FEW = ("1", "4", "slow-thin")


class Recipe(NamedTuple):
    """A task with its length, the rate at which tuning starts, and its default fleets."""

    title: str
    task: Callable[[Path], Task]
    steps: int
    lr: float
    fleets: tuple[str, ...] = FEW
    by_speedup: bool = True
    """Whether it is compared by speedup, which takes many solo trials. If not, it keeps `lr`, and compares losses."""


def _gpt(_: Path) -> Task:
    return Text("micro", load_corpus("stdlib"))


PRIVATE = tuple(name for name in FLEETS if name.startswith("private"))
RECIPES = {
    "gpt": Recipe("GPT, AdamW", _gpt, 768, 0.016, (*list(FLEETS)[:8], "private")),
    "muon": Recipe("Example GPT, Muon", lambda _: Example(load_corpus("stdlib")), 768, 0.02),
    "cnn": Recipe("CNN, SGD", lambda _: Images(), 768, 0.02, FEW + PRIVATE),
    "gpt-long": Recipe("GPT, five times as long", _gpt, 3840, 0.008),
    "faults": Recipe("GPT, with one faulty site of four", _gpt, 768, 0.016, tuple(FAULTS), False),
    "gpt-wide": Recipe("GPT of width 256", lambda _: Text("wide", load_corpus("stdlib")), 512, 0.002, ("4",), False),
    "gpu": Recipe("GPT, 11M parameters", lambda _: GpuText("small", load_corpus("stdlib"), rows=16), 768, 1e-3, ("4",)),
    "fine-tune": Recipe("Full fine-tuning", functools.partial(Intents, lora=False), 288, 8e-4, ("2",), False),
    "lora": Recipe("LoRA", functools.partial(Intents, lora=True), 288, 0.008, ("2",), False),
    "sft": Recipe("Pretrained GPT, low learning rate", Prose, 384, 3e-4, ("2",), False),
    "dpo": Recipe("DPO with LoRA, low learning rate", Preferences, 384, 1e-3, ("2",), False),
    "sft-best": Recipe("Pretrained GPT, best learning rate", Prose, 384, 2.4e-3, ("2",), False),
    "pretrain": Recipe("Pretraining", Pretraining, 1536, 8e-3),
    "pretrain-words": Recipe(
        "Pretraining, 8,192 words", functools.partial(Pretraining, rows=16, vocabulary=8192), 768, 4e-3
    ),
    "pretrain-tied": Recipe("Pretraining, tied", functools.partial(Pretraining, rows=16, model=TiedGpt), 768, 4e-3),
    "llama": Recipe("Llama", functools.partial(Pretraining, model=Llama), 1536, 16e-3),
    "llama-muon": Recipe("Llama, Muon", functools.partial(Pretraining, model=Llama, inner="muon"), 1536, 8e-3),
    "nano": Recipe("In the style of nanochat", NanoRecipe, 1024, 0.02),
    "tied": Recipe("Tied, with QK norm and a stable rate", TiedRecipe, 1024, 8e-3),
    "experts": Recipe("Mixture of experts", functools.partial(Pretraining, model=Mixture, rows=ROWS), 1024, 8e-3),
    "gan": Recipe("Tiny GAN", lambda _: Gan(), 600, 5e-4, ("2",), False),
    "small-data": Recipe("Classifier, 2,048 samples", lambda _: SmallData(), 640, 1e-2, ("2",), False),
    "languages": Recipe("Two languages", lambda _: Languages(), 300, 1e-3, ("minority",), by_speedup=False),
    "distilgpt2": Recipe(
        "distilgpt2", lambda folder: PretrainedText(load_corpus("stdlib"), folder), 192, 5e-5, ("2",), by_speedup=False
    ),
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


PRETRAINING = Job("pretrain", RECIPES["pretrain"].steps, RECIPES["pretrain"].lr, decay_factor=0.25)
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
    machines = tuple(replace(machine, batch=machine.batch * job.batch) for machine in FLEETS[job.fleet][1])
    trial = Trial(machines=machines, steps=job.steps, batches=job.batches, seed=job.seed, lr=job.lr, settings=settings)
    trial = replace(trial, by_epochs=job.accumulation > 0, accumulation=max(1, job.accumulation))
    trial = replace(trial, decay_factor=job.decay_factor, kills=job.kills, outage_rounds=job.outage_rounds)
    trial = replace(trial, condition=CONDITIONS[job.condition] if job.condition else None)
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


def speedup(loss: float, solo: Mapping[int, float]) -> float:
    """Return the solo length with this loss, interpolated in log(length). solo: loss by length.

    Beyond the measured lengths, the nearest segment is extended. NaN if the solo loss does not fall there.
    """
    segments = list(pairwise(sorted(solo.items())))
    (short, high), (long, low) = next((segment for segment in segments if loss >= segment[1][1]), segments[-1])
    return float(short * (long / short) ** ((high - loss) / (high - low))) if high > low else math.nan


def spread(values: Sequence[float], form: str = ".2f") -> str:
    """Format the mean and the standard deviation over seeds."""
    has_deviation = len(values) > 1 and all(map(math.isfinite, values))
    return f"{fmean(values):{form}}" + (f" ± {stdev(values):{form.lstrip('+')}}" if has_deviation else "")
