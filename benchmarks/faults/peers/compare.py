"""Four distant sites pretrain through faults: with Atoll, with torchft's DiLoCo, and synchronously.

    python -m benchmarks.faults.peers.compare              # the stored tables, and docs/images/four-sites.svg
    python -m benchmarks.faults.peers.compare --seeds 3    # first makes the runs that are missing; needs root
    python -m benchmarks.faults.peers.compare --tune       # first tunes torchft's DiLoCo

README.md beside this file explains the figures and settings.
"""

from __future__ import annotations

import json
import signal
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, product, takewhile
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import torch

from atoll.common.options import option
from atoll.protocol.config import check_between
from benchmarks import charts
from benchmarks.cli import run_module
from benchmarks.common import OUT, ROOT, circumstances
from benchmarks.faults.peers import processes, torchft_setup
from benchmarks.faults.peers.train import ROWS_FILE, Site
from benchmarks.speedup.results import PRETRAINING, RESULTS, spread, stored_trials, task_of
from benchmarks.speedup.tasks import Task

STEP_S = 0.1
SYSTEMS = {
    "Atoll": Site("atoll", 0),
    "torchft's DiLoCo": Site("diloco", 0),
    "Synchronous": Site("synchronous", 0),
    "torchft's DiLoCo without overlap": Site("diloco", 0, delay_steps=0, alpha=0.0),
}
"""The settings of each system before any tuning."""
CHOICES: dict[str, tuple[Any, ...]] = {
    "outer_momentum": (0.5, 0.7, 0.9),
    "outer_lr": (0.4, 0.7, 1.0, 1.4),
    "decay_factor": (0.06, 0.25, 1.0),
    "alpha": (0.0, 0.5, 0.8),
    "lr": (0.004, 0.008),
}
"""Values that `--tune` tries for torchft's DiLoCo, one setting at a time."""
TUNED = [system for system, site in SYSTEMS.items() if site.system == "diloco"]


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print how four distant sites pretrain with each system, and draw the held-out loss over time."""

    seeds: int = option("Train until each system has this many seeds.", 0)
    tune: bool = option("Tune torchft's DiLoCo first, without links and faults.", False)
    results: Path = option("File of the stored runs. A new one repeats them.", Path(__file__).with_name("runs.jsonl"))
    logs: Path | None = option("Folder in which the files of each run stay.")


class Run(NamedTuple):
    """The outcome of a run."""

    curve: list[tuple[float, float]]
    """(seconds, held-out loss) of the first site's model. The last point is the final model."""
    tokens: int
    longest_step_s: float

    @property
    def loss(self) -> float:
        return self.curve[-1][1]


def write_rows(task: Task, folder: Path) -> None:
    inputs, targets = task.batch(np.array(task.row_ids(None)))
    np.save(folder / ROWS_FILE, torch.cat([inputs, targets[:, -1:]], dim=1).short().numpy())


def measure(site: Site, folder: Path) -> Run:
    """Train, and then evaluate. Only runs with links and faults get a whole curve."""
    if site.system != "atoll":
        torchft_setup.install()
    task = task_of(PRETRAINING.recipe, OUT)
    write_rows(task, folder)
    processes.run(site._replace(folder=str(folder)))
    result = torch.load(folder / "result0.pt")
    model = task.build(0)
    curve = []
    for at_s, weights in list(result["curve"].items())[0 if site.step_s else -1 :]:
        model.load_state_dict(weights)
        curve.append((round(at_s, 1), round(task.loss(model), 4)))
    if site.system == "atoll":
        result["tokens"] = json.loads((folder / "run" / "summary.json").read_text())["tokens"]["merged"]
    return Run(curve, round(result["tokens"]), round(result["longest_step_s"], 2))


class Runs:
    """The stored runs."""

    def __init__(self, options: Options) -> None:
        self._options = options
        lines = map(json.loads, options.results.read_text().splitlines() if options.results.exists() else [])
        self._stored = {Site(**line["site"]): Run(**line["run"]) for line in lines}

    def of(self, site: Site) -> Run:
        """Return the outcome with these settings; train and store it if it is missing."""
        if site not in self._stored:
            with tempfile.TemporaryDirectory() as scratch:
                parent = (self._options.logs or Path(scratch)).resolve()
                parent.mkdir(parents=True, exist_ok=True)
                run = measure(site, Path(tempfile.mkdtemp(prefix=f"{site.system}-", dir=parent)))
            self._stored[site] = run
            with self._options.results.open("a") as file:
                print(json.dumps({"site": site._asdict(), "run": run._asdict(), **circumstances()}), file=file)
            print(f"{site}: loss {run.loss}", file=sys.stderr)
        return self._stored[site]

    def best(self, system: str) -> Site:
        """Return the settings with the lowest stored loss on the first seed, without links and faults."""
        first = SYSTEMS[system]
        untuned = {name: getattr(first, name) for name in CHOICES}
        tried = [site for site in self._stored if site._replace(**untuned) == first]
        return min(tried, key=lambda site: self._stored[site].loss, default=first)

    def seeds_of(self, system: str, step_s: float = STEP_S) -> list[Run]:
        """Return the stored outcomes with the best settings, by seed."""
        sites = (self.best(system)._replace(step_s=step_s, seed=seed) for seed in count())
        return [self._stored[site] for site in takewhile(self._stored.__contains__, sites)]


def table(runs: Runs) -> Iterator[str]:
    """Yield the lines of the results in Markdown."""
    yield "| System | Held-out loss | Million tokens | Seconds | Longest step, seconds | Seeds |\n" + "|---" * 6 + "|"
    for system in SYSTEMS:
        rows = [(run.loss, run.tokens / 1e6, run.curve[-1][0], run.longest_step_s) for run in runs.seeds_of(system)]
        if rows:
            cells = map(spread, zip(*rows, strict=True), (".3f", ".2f", ".0f", ".1f"), strict=True)
            yield f"| {system} | {' | '.join(cells)} | {len(rows)} |"


def equal_tokens_table(runs: Runs) -> Iterator[str]:
    """Yield torchft's results without links and faults, in Markdown."""
    yield "| System | Held-out loss at equal tokens | Seeds |\n|---|---|---|"
    for system in TUNED:
        if losses := [run.loss for run in runs.seeds_of(system, step_s=0)]:
            yield f"| {system} | {spread(losses, '.3f')} | {len(losses)} |"


def draw(runs: Runs, ideal_loss: float, path: Path) -> None:
    """Draw the median seed of each system, and the outages."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.5, 4.2), layout="constrained")
    length_s = PRETRAINING.steps * STEP_S
    axes = figure.subplots()
    for outage in processes.OUTAGES:
        span_s = outage.start * length_s, outage.stop * length_s
        axes.axvspan(*span_s, color="0.92")
        axes.text(sum(span_s) / 2, 1.02, outage.title, transform=axes.get_xaxis_transform(), ha="center", size=9)
    for system, color in zip(SYSTEMS, ("C0", "C1", "0.35"), strict=False):
        seeds = runs.seeds_of(system)
        with_curves = (run for run in seeds if run.curve[1:])  # Older runs have only their last point.
        for run in sorted(with_curves, key=lambda run: abs(run.loss - median(other.loss for other in seeds)))[:1]:
            axes.plot(*zip(*run.curve, strict=True), color=color, linewidth=2, marker="o", markevery=[-1])
            axes.annotate(f"{system}: {run.loss:.2f}", run.curve[-1], (8, -3), textcoords="offset points", color=color)
    axes.hlines(ideal_loss, 0, length_s, color="0.35", linestyle=":")
    axes.text(2, ideal_loss - 0.19, f"final loss in one data center, without faults: {ideal_loss:.2f}", size=9)
    axes.set(xlabel="seconds", ylabel="held-out loss", xlim=(0, None), ylim=(ideal_loss - 0.3, None))
    axes.spines[["top", "right"]].set_visible(False)
    path.parent.mkdir(exist_ok=True)
    charts.save(figure, path)


def main(options: Options) -> int:
    """Train, print and draw."""
    check_between("seeds", options.seeds, 0, 100)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Like Ctrl-C, SIGTERM must stop all processes.
    runs = Runs(options)
    for system, name in product(TUNED if options.tune else (), CHOICES):
        for value in CHOICES[name]:
            runs.of(runs.best(system)._replace(**{name: value}))
    for seed, system in product(range(options.seeds), SYSTEMS):
        for step_s in (0, STEP_S) if system in TUNED else (STEP_S,):
            runs.of(runs.best(system)._replace(step_s=step_s, seed=seed))
    print(*table(runs), "", *equal_tokens_table(runs), sep="\n")
    picture = (ROOT / "docs/images" if options == Options() else OUT) / "four-sites.svg"
    with stored_trials(RESULTS, again=False) as results:
        draw(runs, results.stored[PRETRAINING].loss, picture)
    print(f"The held-out loss over time: {picture.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(run_module("benchmarks.faults.peers.compare", Options, main, None))
