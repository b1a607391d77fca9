"""Measures the host memory that Atoll adds to each machine of a learner with several ranks.

    python -m benchmarks.speed.rank_memory --split ddp --ranks 8 --millions 200

The ranks only scale their weights in place, so that no temporary memory of training hides Atoll's. The result is the
highest proportional set size (PSS) of a machine's ranks and their agent, from `join` to the end of the run, minus that
before `join`. PSS counts a shared page once. With --machines, the ranks behave as if they were on several.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing as mp
import os
import tempfile
import time
from collections.abc import Sequence
from itertools import starmap, zip_longest
from operator import sub
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import atoll
from atoll.learner.pytorch.parallel.local_tensors import local_of
from atoll.protocol.config import INTERVAL
from benchmarks.common import circumstances, write
from benchmarks.speed.players import SyncerProcess

WIDTH = 2048
STEPS = 48
STEP_S = 0.3
SAMPLE_S = 0.02
HSDP_SHARDS = 2
WAIT_S = 600.0
# The allocator would otherwise keep up to 3 GB of freed memory, more in one process than in another.
os.environ["MALLOC_MMAP_THRESHOLD_"] = "1000000"


def pss_bytes(pid: int) -> int:
    """Return a process's share of private and shared memory, without mapped libraries; 0 if it has ended."""
    with contextlib.suppress(OSError):
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith(("Pss_Anon:", "Pss_Shmem:")))
    return 0


def process_bytes(ranks: Sequence[psutil.Process]) -> list[int]:
    """Return the memory of each of these ranks, and then of each process that they have started."""
    processes = list(ranks)
    for rank in ranks:
        with contextlib.suppress(psutil.Error):
            processes += rank.children(recursive=True)
    return [pss_bytes(process.pid) for process in processes]


def build_model(split: str, layers: int, ranks: int) -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    if split == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if split == "hsdp":
        mesh = init_device_mesh("cpu", (ranks // HSDP_SHARDS, HSDP_SHARDS), mesh_dim_names=("replicas", "shards"))
    else:
        mesh = init_device_mesh("cpu", (ranks,))
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    return model


def train(rank: int, options: argparse.Namespace, layers: int, folder: str, barrier: Any, has_ended: Any) -> None:
    """Be one rank. The barrier holds it while the memory before `join` is measured, and again at its end."""
    os.environ |= {"ATOLL_MACHINE": str(machine_of(rank, options)), "MASTER_ADDR": "127.0.0.1"}
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/meet", rank=rank, world_size=options.ranks)
    model = build_model(options.split, layers, options.ranks)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    barrier.wait()
    barrier.wait()
    learner = atoll.join(model, optimizer, address=f"{folder}/run", name="l", timeout_s=WAIT_S)
    while learner.running:
        with torch.no_grad():
            for parameter in model.parameters():
                local_of(parameter).mul_(0.99)
        time.sleep(STEP_S)
        learner.step(tokens=4, loss=1.0)
    has_ended.set()
    barrier.wait()


def machine_of(rank: int, options: argparse.Namespace) -> int:
    return int(rank * options.machines // options.ranks)


def measure_extra_bytes(options: argparse.Namespace, layers: int, folder: str) -> list[list[int]]:
    """Run all ranks, and return for each machine the memory that Atoll has added to each process, at its peak."""
    context = mp.get_context("spawn")
    barrier = context.Barrier(options.ranks + 1, timeout=WAIT_S)
    has_ended = context.Event()
    arguments = (options, layers, folder, barrier, has_ended)
    ranks = [context.Process(target=train, args=(rank, *arguments), daemon=True) for rank in range(options.ranks)]
    machines: list[list[psutil.Process]] = [[] for _ in range(options.machines)]
    for rank, process in enumerate(ranks):
        process.start()
        machines[machine_of(rank, options)].append(psutil.Process(process.pid))
    barrier.wait()
    before = list(map(process_bytes, machines))
    barrier.wait()
    peaks = before
    while not has_ended.wait(SAMPLE_S):
        if not all(process.is_alive() for process in ranks):
            raise SystemExit("a rank has failed")
        peaks = [max(peak, process_bytes(own), key=sum) for peak, own in zip(peaks, machines, strict=True)]
    barrier.wait()
    for process in ranks:
        process.join()
    return [list(starmap(sub, zip_longest(peak, base, fillvalue=0))) for peak, base in zip(peaks, before, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, default=200)
    parser.add_argument("--split", choices=("ddp", "fsdp", "hsdp"), default="ddp")
    parser.add_argument("--ranks", type=int, default=8)
    parser.add_argument("--machines", type=int, default=1)
    options = parser.parse_args()
    layer_values = WIDTH * (WIDTH + 1)
    layers = max(1, round(options.millions * 1e6 / layer_values))
    with tempfile.TemporaryDirectory() as folder:
        syncer = SyncerProcess(Path(folder, "run"), [f"--steps={STEPS}", f"--set=fragments={INTERVAL}"]).popen
        try:
            extra_bytes = measure_extra_bytes(options, layers, folder)
        finally:
            syncer.terminate()
            syncer.wait()
    values = layers * layer_values
    figures = {
        "values": values,
        "extra_mb_by_process": [" ".join(f"{size / 1e6:.0f}" for size in sizes) for sizes in extra_bytes],
        "extra_bytes_per_parameter": [round(sum(sizes) / values, 2) for sizes in extra_bytes],
    }
    write("rank_memory", circumstances() | vars(options) | figures)


if __name__ == "__main__":
    main()
