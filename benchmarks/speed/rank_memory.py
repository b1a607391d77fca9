"""What joining costs each rank of a large FSDP2 learner in memory, and what it moves: joined beside the bare script.

    python -m benchmarks.speed.rank_memory --millions 200

Two ranks over gloo, AdamW. `own` is the private memory of a rank at its highest, `shared` what it shares with the agent
and the other rank. Nothing of the size of the model may be added to `own` but the anchor and what was sent: 2 bytes of
each for every value that the rank holds.
"""

from __future__ import annotations

import argparse
import multiprocessing as mp
import os
import tempfile
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import atoll
from atoll.learner.pytorch.ranks.blocks import Blocks
from benchmarks.common import circumstances, write
from benchmarks.speed.overhead import start_syncer

RANKS, WIDTH, STEPS = 2, 2048, 30
# The allocator would otherwise keep up to 3 GB of freed memory, more in one process than in another.
os.environ["MALLOC_MMAP_THRESHOLD_"] = "1000000"
MB = 1e6


def memory_bytes(kind: str) -> int:
    """Of this process: RssAnon | RssShmem."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(kind):
            return int(line.split()[1]) * 1024
    raise SystemExit(f"/proc/self/status has no {kind}")


def worker(rank: int, meet: str, address: str, layers: int, pipe: Any) -> None:
    """One rank. address empty: bare."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(meet, RANKS), rank=rank, world_size=RANKS)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    for layer in (*model, model):
        fully_shard(layer)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    moved = {"write": 0, "read": 0}
    for name in moved:
        count(name, moved)
    learner = atoll.join(model, optimizer, address=address, name="l") if address else None
    own, shared = [], []
    for _ in range(STEPS):
        loss = model(torch.randn(4, WIDTH)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        own.append(memory_bytes("RssAnon"))
        if learner is not None:
            learner.step(tokens=4, loss=loss)
            own.append(memory_bytes("RssAnon"))
        shared.append(memory_bytes("RssShmem"))
    if learner is not None:
        learner.close()
    pipe.send((rank, {"own": max(own), "shared": max(shared), "uploaded": moved["write"], "took": moved["read"]}))


def count(name: str, moved: dict[str, int]) -> None:
    """Of what a rank copies to and from the memory that is shared, the bytes."""
    work = getattr(Blocks, name)

    def counted(self: Blocks, *given: Any) -> None:
        moved[name] += given[-1].nbytes
        work(self, *given)

    setattr(Blocks, name, counted)


def both_ranks(address: str, layers: int) -> list[dict[str, float]]:
    """In MB."""
    context = mp.get_context("spawn")
    ours, theirs = context.Pipe()
    with tempfile.TemporaryDirectory() as folder:
        given = (f"{folder}/meet", address, layers, theirs)
        ranks = [context.Process(target=worker, args=(rank, *given)) for rank in range(RANKS)]
        for process in ranks:
            process.start()
        found = dict(ours.recv() for _ in ranks)
        for process in ranks:
            process.join()
    return [{name: round(value / MB) for name, value in found[rank].items()} for rank in range(RANKS)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, default=200)
    layers = max(1, round(parser.parse_args().millions * 1e6 / (WIDTH * (WIDTH + 1))))
    bare = both_ranks("", layers)
    with tempfile.TemporaryDirectory() as folder:
        syncer, address = start_syncer(Path(folder) / "run", steps=10**7, learners=1)
        joined = both_ranks(address, layers)
        syncer.terminate()
        syncer.wait()
    values = layers * WIDTH * (WIDTH + 1)
    write("rank_memory", circumstances() | {"values": values, "steps": STEPS, "bare_mb": bare, "joined_mb": joined})


if __name__ == "__main__":
    main()
