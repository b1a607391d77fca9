"""Does a loop of your own pretrain as well on two sites as alone? It runs examples/language_model/pretrain.py.

    python -m benchmarks.speedup.own_loop

Both ways use real processes, and the learning rate that is best alone on the first seed. With Atoll, each site has two
ranks, and one site is killed once it has saved its third checkpoint. A trial takes about two minutes on two cores.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import psutil

from atoll.common.options import option
from atoll.protocol.config import check_between
from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from benchmarks.cli import run_module
from benchmarks.common import ROOT, circumstances, write
from benchmarks.speedup.results import spread

EXAMPLE = ROOT / "examples/language_model"
PRETRAIN = str(EXAMPLE / "pretrain.py")
KILL_AFTER_SAVES = 3
DEADLINE_S = 1800


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print the held-out loss of the example's loop, alone and on two sites."""

    lrs: tuple[float, ...] = option("Learning rate to try alone; can be repeated.", (0.02, 0.04, 0.08))
    seeds: int = option("Seeds of the model and of the data's order.", 3)


def python(folder: Path, *words: str | Path, **environ: str) -> str:
    """Run a script to its end, and return its output."""
    return subprocess.check_output([sys.executable, *words], cwd=folder, env=os.environ | environ, text=True)


def train_alone(folder: Path, recipe: list[str]) -> None:
    python(folder, PRETRAIN, *recipe, "--micro-rows", "16", ATOLL_JOIN="off")


def train_on_two_sites(folder: Path, recipe: list[str]) -> None:
    log = folder / "run/logs/l2.log"
    launcher = [sys.executable, "-m", "atoll", "run", "--run", "run", "--listen", "127.0.0.1:0", "--learners", "2"]
    command = [*launcher, "--", *TORCHRUN, "--nproc-per-node", "2", PRETRAIN, *recipe]

    def has_saved() -> bool:
        return log.exists() and log.read_text().count("saved ") >= KILL_AFTER_SAVES

    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, text=True) as run:
        wait_for(has_saved, "the checkpoints", of=run, deadline_s=DEADLINE_S)
        kill_first_rank(run.pid, "l2")
    assert run.returncode == 0
    recipe_summary = json.loads((folder / "run/summary.json").read_text())["recipe"]
    print(f"  two sites: {recipe_summary}", flush=True)


def kill_first_rank(launcher_pid: int, site: str) -> None:
    processes = psutil.Process(launcher_pid).children(recursive=True)
    wanted = {"ATOLL_NAME": site, "RANK": "0"}
    scripts = (process for process in processes if PRETRAIN in process.cmdline())
    next(process for process in scripts if wanted.items() <= process.environ().items()).kill()


def held_out_loss(lr: float, seed: int, *, with_atoll: bool) -> float:
    """Train, and evaluate the last checkpoint."""
    with tempfile.TemporaryDirectory(prefix="atoll-benchmark-") as name:
        folder = Path(name)
        python(folder, EXAMPLE / "shards.py", "data", "--seed", str(seed))
        train = train_on_two_sites if with_atoll else train_alone
        train(folder, ["data", "--lr", str(lr), "--seed", str(seed)])
        loss = float(python(folder, EXAMPLE / "evaluate.py", "checkpoints"))
    print(f"{'two sites' if with_atoll else 'alone'}, lr {lr:g}, seed {seed}: {loss:.4f}", flush=True)
    return loss


def main(options: Options) -> int:
    """Tune, train and print."""
    check_between("seeds", options.seeds, 1, 100)
    tried = {lr: held_out_loss(lr, 0, with_atoll=False) for lr in options.lrs}
    lr = min(tried, key=tried.__getitem__)
    alone = [tried[lr], *(held_out_loss(lr, seed, with_atoll=False) for seed in range(1, options.seeds))]
    two_sites = [held_out_loss(lr, seed, with_atoll=True) for seed in range(options.seeds)]
    gaps = [ours / baseline - 1 for ours, baseline in zip(two_sites, alone, strict=True)]
    losses = {"alone": spread(alone, ".3f"), "two_sites": spread(two_sites, ".3f"), "gap": spread(gaps, "+.1%")}
    write("own_loop", {**circumstances(), "lr": lr, **losses})
    return 0


if __name__ == "__main__":
    sys.exit(run_module("benchmarks.speedup.own_loop", Options, main, None))
