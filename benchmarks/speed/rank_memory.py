"""Measures the host memory that Atoll adds to each rank of a large FSDP2 learner.

    python -m benchmarks.speed.rank_memory --millions 200

Two ranks only scale their weights in place, so that no temporary memory of training hides Atoll's.
`own` is the private memory of a rank at its highest, sampled every 5 ms from `join`
to the end of the run. `shared` is the agent's memory that the rank has touched. With ATOLL_MACHINE=far, the second rank
behaves as if it were on another machine.
"""

from __future__ import annotations

import argparse
import multiprocessing as mp
import os
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import atoll
from atoll.protocol.config import INTERVAL
from benchmarks.common import circumstances, write
from benchmarks.speed.players import SyncerProcess

RANKS = 2
WIDTH = 2048
STEPS = 72
BARE_STEPS = 2
STEP_S = 0.3
# The allocator would otherwise keep up to 3 GB of freed memory, more in one process than in another.
os.environ["MALLOC_MMAP_THRESHOLD_"] = "1000000"
MB = 1e6


def memory_bytes(kind: str) -> int:
    """Return this process's memory of one kind: RssAnon or RssShmem."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(kind):
            return int(line.split()[1]) * 1024
    raise SystemExit(f"/proc/self/status has no {kind}")


def track_peaks(peaks: dict[str, int]) -> None:
    """Keep the highest values of this process's memory."""
    while True:
        for name, kind in (("own", "RssAnon"), ("shared", "RssShmem")):
            peaks[name] = max(peaks[name], memory_bytes(kind))
        time.sleep(0.005)


def worker(rank: int, store_path: str, address: str, layers: int, pipe: Any) -> None:
    """Train as one rank, and send its peak memory. Without an address, it runs without Atoll."""
    torch.set_num_threads(1)
    if not rank:
        os.environ.pop("ATOLL_MACHINE", None)
    dist.init_process_group("gloo", store=dist.FileStore(store_path, RANKS), rank=rank, world_size=RANKS)
    torch.manual_seed(0)
    model = nn.Sequential(*(fully_shard(nn.Linear(WIDTH, WIDTH)) for _ in range(layers)))
    fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    peaks = {"own": 0, "shared": 0}
    threading.Thread(target=track_peaks, args=(peaks,), daemon=True).start()
    learner = atoll.join(model, optimizer, address=address, name="l") if address else None
    steps = 0
    while learner.running if learner else steps < BARE_STEPS:
        steps += 1
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.to_local().mul_(0.99)
        time.sleep(STEP_S)
        if learner is not None:
            peaks["own_before_the_end"] = peaks["own"]
            learner.step(tokens=4, loss=1.0)
    pipe.send((rank, dict(peaks)))


def measure_ranks(address: str, layers: int) -> list[dict[str, float]]:
    """Run both ranks, and return the peak memory of each in MB."""
    context = mp.get_context("spawn")
    ours, theirs = context.Pipe()
    with tempfile.TemporaryDirectory() as folder:
        arguments = (f"{folder}/meet", address, layers, theirs)
        ranks = [context.Process(target=worker, args=(rank, *arguments)) for rank in range(RANKS)]
        for process in ranks:
            process.start()
        peaks_by_rank = dict(ours.recv() for _ in ranks)
        for process in ranks:
            process.join()
    return [{name: round(value / MB) for name, value in peaks_by_rank[rank].items()} for rank in range(RANKS)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, default=200)
    layers = max(1, round(parser.parse_args().millions * 1e6 / (WIDTH * (WIDTH + 1))))
    bare = measure_ranks("", layers)
    with tempfile.TemporaryDirectory() as folder:
        address = str(Path(folder, "run"))
        syncer = SyncerProcess(Path(address), [f"--steps={STEPS}", f"--set=fragments={INTERVAL}"]).popen
        joined = measure_ranks(address, layers)
        syncer.terminate()
        syncer.wait()
    values = layers * WIDTH * (WIDTH + 1)
    extra_mb = {name: joined[1][name] - bare[1]["own"] for name in ("own_before_the_end", "own")}
    extra_bytes = {name: round(MB * mb / (values / RANKS), 2) for name, mb in extra_mb.items()}
    figures = {"values": values, "bare_mb": bare, "joined_mb": joined, "extra_bytes_per_held_value": extra_bytes}
    write("rank_memory", circumstances() | figures)


if __name__ == "__main__":
    main()
