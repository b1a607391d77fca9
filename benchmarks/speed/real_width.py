"""Do real processes need what the rehearsal predicts? Two torchtitan sites train 308M parameters at width 2,048.

    python -m benchmarks.speed.real_width

One site is killed after two of five rounds, and replaced by one with an empty disk. This takes about 15 minutes and
22 GB of memory, and needs the torchtitan that `make slow` installs.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import psutil

from atoll.method.bands import estimate_band_cost
from atoll.monitor.view.reader import fold_run
from atoll.protocol.config import RunConfig
from atoll.protocol.shared_memory import plan_of
from atoll.storage.directory.run_directory import read_layout, read_settings
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import SlotLine
from atoll.syncer.machine.learners.admission import memory_bytes_min
from atoll.syncer.memory_budget import SYNCER_BYTES
from benchmarks.common import ROOT, circumstances, write
from benchmarks.speed.rehearsal.__main__ import measure_costs, printed
from benchmarks.speed.rehearsal.fleet import Costs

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


class Usage:
    """The peak memory and the CPU time of each process, by site and role."""

    def __init__(self) -> None:
        self.memory_bytes = defaultdict[str, int](int)
        self.cpu_s: dict[str, float] = {}

    def sample(self, name: str, root: psutil.Process) -> None:
        """Add the processes below `root`. Shared memory counts once, in equal parts for the processes that map it."""
        for process in [root, *root.children(recursive=True)]:
            with contextlib.suppress(psutil.Error):
                role = _role(" ".join(process.cmdline()))
                if role and process.cpu_times().user >= self.cpu_s.get(key := f"{name} {role}".strip(), 0) / 10:
                    self.memory_bytes[key] = max(self.memory_bytes[key], process.memory_full_info().pss)
                    self.cpu_s[key] = sum(process.cpu_times()[:2])


def _role(command: str) -> str:
    roles = {
        "atoll.agent": "agent",
        "atoll syncer": "syncer",
        "atoll run": "launcher",
        "keeper": "",
        "distributed.run": "",
    }
    return next((role for part, role in roles.items() if part in command), "torchtitan" * ("on_cpu" in command))


def train(folder: Path) -> Usage:
    """Make the run in `folder`."""
    environ = os.environ | {"PYTHONPATH": os.pathsep.join([*sys.path, str(EXAMPLE), f"{sys.prefix}/titan", "."])}
    (folder / "wide.py").write_text(RECIPE)
    subprocess.run([sys.executable, EXAMPLE / "prepare.py"], cwd=folder, env=environ, check=True)
    usage = Usage()
    running = dict[str, psutil.Popen]()

    def start(name: str, *words: object, **more: str) -> None:
        command = [sys.executable, "-m", "atoll", *map(str, words)]
        running[name] = psutil.Popen(command, cwd=folder, env=environ | more | {"OMP_NUM_THREADS": "1"})

    def site(name: str) -> None:
        torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"
        titan = EXAMPLE / "on_cpu.py", "--module", "wide", "--config", "wide"
        start(name, "run", "--", *torchrun, *titan, ATOLL_JOIN=str(folder / "run"), ATOLL_NAME=name)

    fleet = (
        "--expected-learners",
        SITES,
        "--set",
        f"interval={INTERVAL}",
        "--set",
        f"fragments={INTERVAL}",
        "--recipe-batch-tokens",
        32 * SITES,
    )
    start("", "syncer", "--run", "run", "--listen", "127.0.0.1:0", *fleet)
    try:
        site("a")
        site("b")
        while any(each.poll() is None for each in running.values()):
            for name, process in running.items():
                with contextlib.suppress(psutil.Error):
                    usage.sample(name, process)
            if "c" not in running and len(_merges(folder / "run")) >= KILL_AFTER_ROUNDS * INTERVAL:
                _kill(running.pop("b"))
                site("c")
            time.sleep(2)
    finally:
        for process in running.values():
            _kill(process)
    return usage


def _kill(root: psutil.Popen) -> None:
    with contextlib.suppress(psutil.Error):
        for process in [root, *root.children(recursive=True)]:
            process.kill()
    root.wait()


def _merges(run: Path) -> list[SlotLine]:
    records = (entry.record for entry in read_tape(run / "tape")) if (run / "tape").is_dir() else ()
    return [each for each in records if isinstance(each, SlotLine) and each.merged]


def rows(run: Path, usage: Usage, costs: Costs) -> Iterator[dict[str, object]]:
    """Yield each process beside the rehearsal's formulas, for the merges that this run has made."""
    layout = read_layout(run)
    config = RunConfig.from_dict(read_settings(run))
    merges = _merges(run)
    assert layout is not None
    sizes = layout.fragment_sizes
    payloads = layout.payload_sizes(config.payload)
    moved = defaultdict[str, float](float)
    for line in merges:
        for each in line.merged:
            moved[each.id.session.name] += sizes[line.fragment]
    bands_ns = sum(costs.work_ns * estimate_band_cost(layout, line.band_rows).per_merge for line in merges)
    syncer_ns = (
        costs.shard_ns * sum(moved.values()) + costs.merge_ns * sum(sizes[line.fragment] for line in merges) + bands_ns
    )
    predicted: dict[str, tuple[float, float]] = {
        "syncer": (SYNCER_BYTES * sum(sizes) + memory_bytes_min(SITES, tuple(payloads)), syncer_ns)
    }
    for name, values in moved.items():
        shared_bytes = plan_of(layout, config).total_bytes / 2
        predicted[f"{name} agent"] = shared_bytes, costs.agent_ns * values
        predicted[f"{name} torchtitan"] = 16 * sum(sizes) + sum(payloads) + shared_bytes, 0
    for name, size_bytes in sorted(usage.memory_bytes.items()):
        expected_bytes, expected_ns = predicted.get(name, (0, 0))
        yield {
            "Process": name,
            "Peak memory, GB": f"{size_bytes / 1e9:.2f}",
            "Predicted GB": f"{expected_bytes / 1e9:.2f}" if expected_bytes else "",
            "CPU seconds": f"{usage.cpu_s[name]:.0f}",
            "Predicted seconds": f"{expected_ns / 1e9:.0f}" if expected_ns else "",
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", type=Path, help="Keep the run in this new folder.")
    with tempfile.TemporaryDirectory() as scratch:
        (folder := (parser.parse_args().folder or Path(scratch)).absolute()).mkdir(exist_ok=True)
        usage = train(folder)
        view = fold_run(folder / "run")
        if view.phase != "over":
            sys.exit(f"the run is {view.phase}; see its output above")
        costs = measure_costs()
        table = printed(rows(folder / "run", usage, costs))
    write("real_width", circumstances() | {"costs": costs._asdict(), "processes": table}, quiet=True)


if __name__ == "__main__":
    main()
