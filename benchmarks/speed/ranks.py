"""Measures how much Atoll slows down four ranks with FSDP2 over tensor parallelism, in alternating windows.

    python -m benchmarks.speed.ranks
    python -m benchmarks.speed.ranks --model small --pairs 12 --steps 20

The ranks share the machine's cores with the agent and the syncer, and use gloo.
A pair's ratio is the bare time divided by the joined time of the same number of steps.
"""

from __future__ import annotations

import argparse
import multiprocessing as mp
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import atoll
from benchmarks.common import circumstances, median_interval, write
from benchmarks.recipe.data import batches, load_corpus
from benchmarks.recipe.model import SwiGLU, build_model
from benchmarks.recipe.training import PRESETS
from benchmarks.speed.overhead import INTERVAL, start_syncer

RANKS = 4
MODEL_RANKS = 2


class Loop:
    """One rank's loop over a sharded model. Without an address, it is bare: it runs without Atoll."""

    def __init__(self, model: str, rank: int, address: str | None) -> None:
        preset = PRESETS[model]
        self.tokens = preset.batch * preset.length
        self.model = build_model(model, 0)
        mesh = init_device_mesh("cpu", (RANKS // MODEL_RANKS, MODEL_RANKS), mesh_dim_names=("data", "model"))
        plan = {"gate": ColwiseParallel(), "up": ColwiseParallel(), "down": RowwiseParallel()}
        for mlp in (module for module in self.model.modules() if isinstance(module, SwiGLU)):
            parallelize_module(mlp, mesh["model"], plan)
        for module in (*self.model.blocks, self.model):
            fully_shard(module, mesh=mesh["data"])
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=preset.lr)
        sizes: dict[str, Any] = {"batch": preset.batch, "length": preset.length}
        reader_options: dict[str, Any] = {
            "learner_index": rank // MODEL_RANKS,
            "learners": RANKS // MODEL_RANKS,
            "seed": 0,
        }
        reader_options |= {"name": "l", "generation": 1}
        self.data = batches(load_corpus("stdlib"), **reader_options, **sizes)
        self.learner = None if address is None else atoll.join(self.model, self.optimizer, address=address, name="l")

    def window(self, steps: int) -> float:
        """Train for `steps` steps, and return the seconds that they took."""
        started = time.perf_counter()
        for _ in range(steps):
            inputs, targets = next(self.data)
            loss = torch.nn.functional.cross_entropy(self.model(inputs).flatten(0, 1), targets.flatten())
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            if self.learner is not None and not self.learner.step(tokens=self.tokens, loss=loss):
                raise SystemExit("the run ended before the benchmark did")
        return time.perf_counter() - started


def worker(model: str, rank: int, store_path: str, address: str, pairs: int, steps: int, pipe: Any) -> None:
    """Run all windows as one rank, and send their times."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(store_path, RANKS), rank=rank, world_size=RANKS)
    joined = Loop(model, rank, address)
    bare = Loop(model, rank, None)
    assert joined.learner is not None
    joined.window(2 * INTERVAL)  # The first round samples all replicated blocks.
    bare.window(5)
    before = joined.learner.timings
    rows = []
    for pair in range(pairs):
        order = (bare, joined) if pair % 2 else (joined, bare)
        spent_s = {loop: loop.window(steps) for loop in order}
        rows.append((spent_s[bare], spent_s[joined]))
    after = joined.learner.timings
    causes = {cause: (after[cause] - before.get(cause, 0)) / pairs / steps / 1e6 for cause in after}
    joined.learner.close()
    pipe.send((rank, (rows, causes)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="tiny", choices=sorted(PRESETS))
    parser.add_argument("--pairs", type=int, default=32)
    parser.add_argument("--steps", type=int, default=6)
    args = parser.parse_args()
    context = mp.get_context("spawn")
    with tempfile.TemporaryDirectory() as folder:
        syncer, address = start_syncer(Path(folder) / "run", steps=10**7, learners=1)
        ours, theirs = context.Pipe()
        arguments = (f"{folder}/meet", address, args.pairs, args.steps, theirs)
        ranks = [context.Process(target=worker, args=(args.model, rank, *arguments)) for rank in range(RANKS)]
        for process in ranks:
            process.start()
        results_by_rank = dict(ours.recv() for _ in ranks)
        for process in ranks:
            process.join()
        syncer.terminate()
        syncer.wait()
    pair_times_s, leader_causes = results_by_rank[0]
    _, other_causes = results_by_rank[1]
    ratios = [bare / joined for bare, joined in pair_times_s]
    median, low, high = median_interval(ratios)
    figures = {"model": args.model, "ranks": RANKS, "pairs": args.pairs, "steps": args.steps}
    figures |= {"ratio": round(median, 4), "interval": [round(low, 4), round(high, 4)]}
    figures["bare_ms"] = round(1e3 * sum(bare for bare, _ in pair_times_s) / args.pairs / args.steps, 1)
    for name, causes in (("leader", leader_causes), ("other", other_causes)):
        skip = ("step_max", "gap_max")
        figures[f"{name}_ms_per_step"] = {cause: round(ms, 3) for cause, ms in causes.items() if cause not in skip}
    write("ranks", circumstances() | figures)


if __name__ == "__main__":
    main()
