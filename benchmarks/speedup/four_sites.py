"""Fine-tunes a pretrained model at four distant sites, with real processes, emulated links and default settings.

    python -m benchmarks.speedup.four_sites   # needs root, tinyproxy and nft

The site across the ocean is borrowed, and its owner takes it back twice. The syncer is killed once. Steps are padded to
a fixed duration, so that the sites do not compete for cores. All times count from the start of the commands.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import atoll
from atoll.common.options import option
from atoll.errors import NothingMergedError, OvertakenError, RunError
from atoll.protocol.config import between
from atoll.storage.checkpoints.merged_model import MergedReader, write_merged
from benchmarks.cli import run_module
from benchmarks.common import OUT, ROOT, circumstances, write
from benchmarks.speedup.results import RECIPES, RESULTS, Job, speedup, spread, stored_trials, task_of
from benchmarks.speedup.study import LENGTHS
from benchmarks.speedup.trial import Machine, Reader, Trainee, Trial
from tests.launcher.looking import pid_of
from tests.waiting import wait_for
from tests.wan import links
from tests.wan.servers import drop, tinyproxy

RECIPE = "fine-tune"
SITES = {"local": 1.0, "region": 1.0, "ocean": 0.75, "home": 0.5}
"""Speed of each site. All but the first are behind the link of their name."""
RECLAIMED = ((0.35, 0.42), (0.7, 0.77))
"""When the owner has the borrowed site, in shares of the run's planned time."""
KILLED = 0.55
IDLE_AFTER_S = 3
"""The default of a minute would be a quarter of this short run."""
CURVE_POINTS = 16


@dataclass(frozen=True, kw_only=True)
class FourSites:
    """Print the speedup of four distant sites, and draw the held-out loss over time."""

    steps: int = 576
    step_s: float = option("Seconds per step of the strongest site.", 0.35)
    seeds: int = 3
    picture: Path = OUT / "four-sites.png"
    data: Path = option("Folder with the Banking77 files. They are downloaded if they are missing.", OUT)
    keep: Path | None = option("New folder in which the runs' files stay.")


class Finished(NamedTuple):
    """One real run."""

    time_s: float
    tokens: int
    merged: float
    """Share of the tokens that was merged."""
    loss: float
    curve: list[tuple[float, float]]
    """(seconds, held-out loss)"""
    training_s: float
    """Time at which the first site began to train; the faults count from there."""


def script(options: FourSites, seed: int, lr: float, step_s: float) -> list[str]:
    """Return the command of a site's script."""
    words = (sys.executable, "-m", "benchmarks.speedup.site_script", options.data.resolve(), seed, lr, step_s)
    return list(map(str, words))


def environment() -> dict[str, str]:
    """Return the environment of the sites, which reach only each other."""
    path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    return links.environment() | {"HF_HUB_OFFLINE": "1", "PYTHONPATH": path}


def startup_s(options: FourSites) -> float:
    """Return the time until the script could make its first step, alone and without Atoll."""
    began_s = time.monotonic()
    pipe, nothing = subprocess.PIPE, subprocess.DEVNULL
    with subprocess.Popen(script(options, 0, 1, 0), env=environment(), stdout=pipe, stderr=nothing) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        return time.monotonic() - began_s


def start_sites(
    options: FourSites, seed: int, lr: float, folder: Path, machines: Sequence[links.Machine]
) -> list[subprocess.Popen[str]]:
    """Start `atoll run` at every site. The first one has the syncer."""
    hub, run, started = machines[0], folder / "run", list[subprocess.Popen[str]]()
    extra = {"home": tinyproxy(hub, folder, allowed_port=7700)[0]}
    drop(hub, f"iifname {machines[-1].device} tcp dport 7700")
    for (name, speed), machine in zip(SITES.items(), machines, strict=True):
        environ = environment() | extra.get(name, {})
        words = ["--run", str(run), "--steps", str(options.steps), "--address", links.HUB]
        if started:
            wait_for((run / "ticket").exists, "the ticket", of=started[0])
            environ |= {"ATOLL_JOIN": (run / "ticket").read_text(), "ATOLL_NAME": name}
            words = ["--run", str(folder / name)]
        if name == "ocean":  # the other sites share its cores, so its load cannot decide
            words += ["--when-idle", "--idle-after", str(IDLE_AFTER_S), "--idle-test", f"test ! -e {folder}/busy"]
        command = (
            sys.executable,
            "-m",
            "atoll",
            "run",
            *words,
            "--",
            *script(options, seed, lr, options.step_s / speed),
        )
        with (folder / f"{name}.log").open("w") as log:
            started.append(machine.start(*command, env=environ, stdout=log, stderr=log))
    return started


def follow(options: FourSites, folder: Path, hub: subprocess.Popen[str]) -> tuple[float, dict[float, Path]]:
    """Cause the faults, and save models until the run is over. Returns when training began, and the models by time."""
    run, busy, length_s = folder / "run", folder / "busy", options.steps * options.step_s
    wait_for(lambda: any((run / "steps").glob("*")), "the first step", of=hub)
    began_s, models, killed = time.monotonic(), dict[float, Path](), False
    reader = MergedReader(run)
    while hub.poll() is None:
        share = (time.monotonic() - began_s) / length_s
        if any(start <= share < stop for start, stop in RECLAIMED):
            busy.touch()
        else:
            busy.unlink(missing_ok=True)
        if share >= KILLED and not killed:
            os.kill(pid_of(run, "syncer"), signal.SIGKILL)
            killed = True
        if len(models) <= share * CURVE_POINTS < CURVE_POINTS:
            with suppress(NothingMergedError, OvertakenError):
                models[time.monotonic()] = reader.read(lambda model: write_merged(folder, model)).path
        time.sleep(0.1)
    return began_s, models


def real_run(options: FourSites, seed: int, lr: float, folder: Path) -> Finished:
    """Train at the four sites, then evaluate the saved models."""
    folder.mkdir(parents=True)
    with links.network([links.LINKS[name] for name in list(SITES)[1:]]) as (hub, far):
        began_s = time.monotonic()
        sites = start_sites(options, seed, lr, folder, [hub, *far])
        training_s, models = follow(options, folder, sites[0])
        ended_s = time.monotonic()
        if failed := [name for name, site in zip(SITES, sites, strict=True) if site.wait(120)]:
            raise RunError(f"site {failed[0]} failed; repeat this with --keep FOLDER, and read its log there")
    task = task_of(RECIPE, options.data)
    model, curve = task.build(seed), []
    for at_s, file in {**(models if seed == 0 else {}), ended_s: folder / "run/model/model.safetensors"}.items():
        atoll.load(model, file)
        curve.append((round(at_s - began_s, 1), round(task.loss(model), 4)))
    summary = json.loads((folder / "run/summary.json").read_text())
    return Finished(
        curve[-1][0], summary["tokens"]["computed"], summary["yield"], curve[-1][1], curve, training_s - began_s
    )


def solo_curve(options: FourSites, steps: int, lr: float, start_s: float) -> list[tuple[float, float]]:
    """Train the strongest site alone, without padding. Returns (seconds at its pace, held-out loss)."""
    task, trial = task_of(RECIPE, options.data), Trial(machines=(Machine(),), steps=steps, lr=lr)
    trainee, reader, curve = Trainee(trial, task), Reader(trial, task, 0), []
    for step in range(steps + 1):
        if step in {steps * point // CURVE_POINTS for point in range(CURVE_POINTS + 1)}:
            curve.append((round(start_s + step * options.step_s, 1), round(task.loss(trainee.model), 4)))
        if step < steps:
            trainee.train(step / steps, reader.draw(task.rows))
    return curve


def draw(options: FourSites, run: Finished, solo: Sequence[tuple[float, float]]) -> None:
    """Draw the first seed's run beside the strongest site alone."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 3.8), layout="constrained")
    axes, length_s = figure.subplots(), options.steps * options.step_s
    for number, span in enumerate(RECLAIMED):
        minutes = [(run.training_s + share * length_s) / 60 for share in span]
        axes.axvspan(*minutes, color="0.9", label=None if number else "an owner takes one machine back")
    axes.axvline((run.training_s + KILLED * length_s) / 60, color="C3", linestyle=":", label="the syncer is killed")
    for curve, label, color in (
        (solo, "the strongest machine alone", "0.4"),
        (run.curve, "four sites with Atoll", "C0"),
    ):
        minutes, losses = [at_s / 60 for at_s, _ in curve], [loss for _, loss in curve]
        axes.plot(minutes, losses, color=color, linewidth=2, label=label, marker="o", markevery=[-1])
        end = (minutes[-1], losses[-1])
        axes.annotate(
            "{1:.2f} after {0:.1f} min".format(*end),
            end,
            (0, -18),
            textcoords="offset points",
            ha="center",
            color=color,
        )
    axes.set(xlabel="minutes since the start of the command", ylabel="held-out loss", ylim=(0, None))
    axes.set_xlim(0, 1.1 * max(solo[-1][0], run.time_s) / 60)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, reverse=True)
    options.picture.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(options.picture, dpi=120)


def four_sites(options: FourSites) -> int:
    """Tune the baselines, run, print and draw."""
    between("seeds", options.seeds, 1, 100)
    between("steps", options.steps, 48, 10**6)
    rows, seeds = task_of(RECIPE, options.data).rows, range(options.seeds)
    task_of(RECIPE, options.data).build(0)  # building the model downloads it
    with stored_trials(RESULTS, options.data, again=False, jobs=2) as results, tempfile.TemporaryDirectory() as scratch:
        lr = results.tuned(Job(RECIPE, options.steps, RECIPES[RECIPE].lr)).lr
        start_s, folder = startup_s(options), (options.keep or Path(scratch)).resolve()
        runs = [real_run(options, seed, lr, folder / str(seed)) for seed in seeds]
        solos = [results.tuned(Job(RECIPE, length * options.steps, lr)) for length in LENGTHS]
        alone = results.of_seeds(solos, options.seeds)
        losses = [{job.steps: each[seed].loss for job, each in zip(solos, alone, strict=True)} for seed in seeds]
        batch = round(fmean(run.tokens for run in runs) / options.steps) / rows
        together = results.tuned(solos[0]._replace(batch=batch))
        parallel = [each.loss for each in results.of_seeds([together], options.seeds)[0]]

    def solo_s(loss: float, seed: int) -> float:
        return start_s + options.step_s * speedup(loss, losses[seed])

    ours = [solo_s(run.loss, seed) / run.time_s for seed, run in enumerate(runs)]
    ideal = [solo_s(loss, seed) / (start_s + options.step_s * options.steps) for seed, loss in enumerate(parallel)]
    steps = round(speedup(runs[0].loss, losses[0]))
    solo = solo_curve(options, steps, min(solos, key=lambda job: abs(job.steps - steps)).lr, start_s)
    draw(options, runs[0], solo)
    figures = {
        "speedup": spread(ours),
        "data_parallel": spread(ideal),
        "share_of_its_gain": round((fmean(ours) - 1) / (fmean(ideal) - 1), 2),
        "startup_alone_s": round(start_s, 1),
        "runs": [run._asdict() for run in runs],
        "solo_losses": losses,
        "solo_curve": solo,
        "data_parallel_losses": parallel,
    }
    write("four-sites", circumstances() | {"options": {k: str(v) for k, v in asdict(options).items()}} | figures)
    return 0


if __name__ == "__main__":
    sys.exit(run_module("benchmarks.speedup.four_sites", FourSites, four_sites, None))
