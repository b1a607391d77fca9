"""Do real processes need what the rehearsal predicts? Two torchtitan sites train 308M parameters at width 2,048.

    python -m benchmarks.speed.real_width
    python -m benchmarks.speed.real_width --shards 2

One site is killed after two of five rounds, and replaced by one with an empty disk. This takes about 15 minutes and
22 GB of memory, and needs the torchtitan that `make slow` installs.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from atoll.monitor.view.reader import fold_run
from benchmarks.common import ROOT, circumstances, print_table, write
from benchmarks.speed.rehearsal.costs import frozen_costs
from benchmarks.speed.rehearsal.real_run import Prediction, Usage, kill, merges_of, rows

EXAMPLE = ROOT / "examples/pretraining"
INTERVAL = 12
ROUNDS = 5
KILL_AFTER_ROUNDS = 2
SITES = 2
STEP_S = 10
RECIPE = f"""
import time
import recipes
from torchtitan.models.llama3 import build_model_config
from torchtitan.trainer import Trainer

def wide():
    config = recipes.small()
    model = config.model = build_model_config("1B", seq_len=32, parallelism=config.parallelism)
    model.layers, model.vocab_size = model.layers[:5], 2048
    model.tok_embeddings.num_embeddings = model.lm_head.out_features = 2048
    config.training.max_context_length = config.training.num_tokens_per_microbatch_per_dp_rank = 32
    config.training.num_tokens_per_train_step = {32 * SITES}
    config.training.steps, config.checkpointer = {INTERVAL * ROUNDS}, None
    config.optim.optimizer.optimizers[0].lr, config.optim.lr_scheduler.warmup_steps = 1e-4, 2
    return config

def paced(trainer, *args, step=Trainer.train_step):
    "A real site waits for its GPUs, and leaves the cores to Atoll meanwhile."
    due_s = time.monotonic() + {STEP_S}
    step(trainer, *args)
    time.sleep(max(0, due_s - time.monotonic()))

Trainer.train_step = paced
"""


def train(folder: Path, shards: int) -> Usage:
    """Make the run in `folder`."""
    environ = os.environ | {"PYTHONPATH": os.pathsep.join([*sys.path, str(EXAMPLE), f"{sys.prefix}/titan", "."])}
    (folder / "wide.py").write_text(RECIPE)
    subprocess.run([sys.executable, EXAMPLE / "prepare.py"], cwd=folder, env=environ, check=True)
    usage = Usage()
    running = dict[str, psutil.Popen]()

    def start(name: str, *words: object, **more: str) -> None:
        command = [sys.executable, "-m", "atoll", *map(str, words)]
        running[name] = psutil.Popen(command, cwd=folder, env=environ | more | {"OMP_NUM_THREADS": "1"})

    def start_site(name: str) -> None:
        torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"
        titan = EXAMPLE / "on_cpu.py", "--module", "wide", "--config", "wide"
        start(name, "run", "--", *torchrun, *titan, ATOLL_JOIN=str(folder / "run"), ATOLL_NAME=name)

    fleet = ["--expected-learners", SITES, "--set", f"interval={INTERVAL}", "--set", f"fragments={INTERVAL}"]
    fleet += ["--set", f"shards={shards}", "--recipe-batch-tokens", 32 * SITES]
    start("", "syncer", "--run", "run", "--listen", "127.0.0.1:0", *fleet)
    try:
        start_site("a")
        start_site("b")
        while any(process.poll() is None for process in running.values()):
            for name, process in running.items():
                usage.sample(name, process)
            if "c" not in running and len(merges_of(folder / "run")) >= KILL_AFTER_ROUNDS * INTERVAL:
                kill(running.pop("b"))
                start_site("c")
            time.sleep(2)
    finally:
        for process in running.values():
            kill(process)
    return usage


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", type=Path, help="Keep the run in this new folder.")
    parser.add_argument("--shards", type=int, default=1, help="With several, the syncer and agents use more processes.")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch if args.folder is None else args.folder).absolute()
        folder.mkdir(exist_ok=True)
        usage = train(folder, args.shards)
        view = fold_run(folder / "run")
        if view.phase != "over":
            sys.exit(f"the run is {view.phase}; see its output above")
        table = print_table(rows(usage, Prediction(folder / "run", frozen_costs())))
    write("real_width", circumstances() | {"shards": args.shards, "processes": table}, quiet=True)


if __name__ == "__main__":
    main()
