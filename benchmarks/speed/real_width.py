"""Do real processes need what the rehearsal predicts? Two torchtitan sites train 308M parameters at width 2,048.

    python -m benchmarks.speed.real_width
    python -m benchmarks.speed.real_width --shards 2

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
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import psutil

from atoll.agent.transfer.client import shards_by_process
from atoll.common.cores import usable_cores
from atoll.method.bands import FIRST_ROWS, estimate_band_cost
from atoll.monitor.view.reader import fold_run
from atoll.protocol.config import RunConfig
from atoll.protocol.shared_memory import plan_of
from atoll.storage.directory.run_directory import read_layout, read_settings
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import CheckpointLine, GrantLine, Record, SeedLine, SlotLine, TrafficLine
from atoll.syncer.memory_budget import MODEL_BYTES
from atoll.syncer.workers.placement import Placement
from atoll.tensors.bits import PLAIN
from benchmarks.common import ROOT, circumstances, write
from benchmarks.speed.rehearsal.__main__ import printed
from benchmarks.speed.rehearsal.costs import Costs, frozen_costs
from benchmarks.speed.rehearsal.load import model_bytes, peak_memory_bytes

EXAMPLE = ROOT / "examples/pretraining"
INTERVAL = 12
ROUNDS = 5
KILL_AFTER_ROUNDS = 2
SITES = 2
STEP_S = 10
TRAINING_BYTES = 16
"""Bytes per parameter of the weights, their gradients and Adam's state."""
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


class Usage:
    """The peak memory and the CPU time of the processes, summed by site and role."""

    def __init__(self) -> None:
        self.memory_bytes = Counter[str]()
        self._cpu_s_by_pid: dict[str, dict[int, float]] = defaultdict(dict)

    def sample(self, name: str, root: psutil.Process) -> None:
        """Add the processes below `root`. Shared memory counts once, in equal parts for the processes that map it."""
        memory_bytes = Counter[str]()
        for process in [root, *root.children(recursive=True)]:
            with contextlib.suppress(psutil.Error):
                role = _role(" ".join(process.cmdline()))
                if role:
                    key = f"{name} {role}".strip()
                    memory_bytes[key] += process.memory_full_info().pss
                    self._cpu_s_by_pid[key][process.pid] = sum(process.cpu_times()[:2])
        self.memory_bytes |= memory_bytes

    def cpu_s(self, key: str) -> float:
        return sum(self._cpu_s_by_pid[key].values())


def _role(command: str) -> str:
    roles = {
        "atoll.agent": "agent",
        "atoll syncer": "syncer",
        "atoll.syncer": "syncer",
        "atoll run": "launcher",
        "keeper": "",
        "distributed.run": "",
    }
    return next((role for part, role in roles.items() if part in command), "torchtitan" * ("on_cpu" in command))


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
        "--set",
        f"shards={shards}",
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


class Prediction:
    """The rehearsal's formulas, applied to the merges, joins and checkpoints on a run's tape."""

    def __init__(self, run: Path, costs: Costs) -> None:
        layout = read_layout(run)
        assert layout is not None
        self._layout = layout
        self._costs = costs
        self._config = RunConfig.from_dict(read_settings(run))
        self.cpu_ns: dict[str, float] = defaultdict(float)
        self._placement = Placement(self._config.shards, usable_cores())
        self.cpu_ns["syncer"] = costs.start_ns * (1 + len(self._placement.workers))
        self._online: set[str] = set()
        self._bits = PLAIN
        self._fewest_bits = PLAIN
        self._widest_rows = FIRST_ROWS
        for entry in read_tape(run / "tape"):
            self._add(entry.record)
        for name in self._online:  # The last updates are in fp32, and so twice as large.
            self._add_transfer(name, layout.size, PLAIN)
        self.cpu_ns["syncer"] += costs.file_ns * MODEL_BYTES * layout.size

    def _add(self, line: Record | None) -> None:
        match line:
            case GrantLine():  # A learner uploads or downloads the whole model when it joins.
                self._online.add(line.session.name)
                processes = 1 + len(shards_by_process(self._layout.size, self._config.shards, usable_cores()))
                self.cpu_ns[f"{line.session.name} agent"] += processes * self._costs.start_ns
                self._add_transfer(line.session.name, self._layout.size, PLAIN)
            case TrafficLine():
                self._bits = line.bits
                self._fewest_bits = min(self._fewest_bits, line.bits)
            case SeedLine() | CheckpointLine() if line.checkpoint is not None:
                self.cpu_ns["syncer"] += self._costs.file_ns * line.checkpoint.size_bytes
            case SlotLine() if line.merged:
                self._add_merge(line)

    def _add_merge(self, line: SlotLine) -> None:
        costs = self._costs
        values = self._layout.fragment_sizes[line.fragment]
        self._online = {work.id.session.name for work in line.merged}
        for work in line.merged:
            self._add_transfer(work.id.session.name, values, PLAIN if work.wire_bytes >= 2 * values else 4)
            self._add_transfer(work.id.session.name, values, self._bits)
        self.cpu_ns["syncer"] += values * (costs.merge_ns + len(line.merged) * costs.contribution_ns)
        self.cpu_ns["syncer"] += costs.work_ns * estimate_band_cost(self._layout, line.band_rows).per_merge
        self._widest_rows = max(self._widest_rows, line.band_rows)

    def _add_transfer(self, name: str, values: int, bits: int) -> None:
        """Add a transfer in one direction."""
        transfer = self._costs.transfer(bits)
        self.cpu_ns[f"{name} agent"] += values * transfer.agent_ns / 2
        self.cpu_ns["syncer"] += values * transfer.shard_ns / 2
        if self._config.shards > 1:
            self.cpu_ns["syncer"] += values * bits / 8 * self._costs.relay_ns

    def memory_bytes(self, process: str) -> float:
        """Return the peak memory of a process, or 0 if the rehearsal does not predict it."""
        layout = self._layout
        if process == "syncer":
            return peak_memory_bytes(self._config, layout, self._placement, self._fewest_bits, self._widest_rows)
        # An agent and its learner each keep a copy of the model in bf16, and count half of their shared memory.
        atoll_bytes = model_bytes(layout, PLAIN) + plan_of(layout, self._config).total_bytes / 2
        if process.endswith("agent"):
            return atoll_bytes
        return TRAINING_BYTES * layout.size + atoll_bytes if process.endswith("torchtitan") else 0


def rows(usage: Usage, prediction: Prediction) -> Iterator[dict[str, object]]:
    """Yield each process beside its prediction."""
    for name, size_bytes in sorted(usage.memory_bytes.items()):
        expected_bytes = prediction.memory_bytes(name)
        expected_ns = prediction.cpu_ns[name]
        yield {
            "Process": name,
            "Peak memory, GB": f"{size_bytes / 1e9:.2f}",
            "Predicted GB": f"{expected_bytes / 1e9:.2f}" if expected_bytes else "",
            "CPU seconds": f"{usage.cpu_s(name):.0f}",
            "Predicted seconds": f"{expected_ns / 1e9:.0f}" if expected_ns else "",
        }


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
        table = printed(rows(usage, Prediction(folder / "run", frozen_costs())))
    write("real_width", circumstances() | {"shards": args.shards, "processes": table}, quiet=True)


if __name__ == "__main__":
    main()
