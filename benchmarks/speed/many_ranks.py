"""How Atoll's time per step on rank 0 grows with the number of ranks.

    python -m benchmarks.speed.many_ranks

Rank 0 and its syncer are real. The other ranks are threads of one process, with Atoll's own code but without a forward
pass or a process group. All are replicas of a model with as many tensors as a 7B transformer, which is the worst case:
rank 0 compares samples of every rank. The figure is CPU time, because the stand-ins take turns on one core.
"""

from __future__ import annotations

import multiprocessing as mp
import socket
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
from torch import nn

from atoll.learner.join import JoinArguments
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.checks.early_copies import EarlyCopies
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.ranks.follower import Follower
from atoll.learner.pytorch.ranks.leader import Leader
from atoll.learner.pytorch.ranks.messages import Link
from atoll.learner.pytorch.ranks.rendezvous import Connections
from benchmarks.common import circumstances, write
from benchmarks.speed.overhead import INTERVAL, start_syncer

COUNTS, MACHINE_RANKS = (8, 64), 8
TENSORS, VALUES = 291, 256
WARM_STEPS, STEPS, STEP_S = 3 * INTERVAL, 8 * INTERVAL, 0.05


def train(kind: Any, address: str, connections: Connections) -> dict[str, float]:
    """Run one rank. Returns its CPU time per step: in `step`, and in the other threads of its process."""
    model = nn.ParameterList(torch.zeros(VALUES) for _ in range(TENSORS))
    rank = kind(lambda: LocalModel(TorchBackend(model), [], None), JoinArguments(address, "l"), connections)
    in_step_s = others_s = 0.0
    for step in range(WARM_STEPS + STEPS):
        if step == WARM_STEPS:
            in_step_s, others_s = 0.0, time.process_time() - time.thread_time()
        torch._foreach_add_([each.detach() for each in model], 1e-3)
        time.sleep(STEP_S)
        before_s = time.thread_time()
        rank.step(1, 1.0, False)
        in_step_s += time.thread_time() - before_s
    others_s = time.process_time() - time.thread_time() - others_s
    figures = {"step_ms": 1e3 * in_step_s / STEPS, "background_ms": 1e3 * others_s / STEPS}
    figures["updates_per_step"] = rank.executor.updates / (WARM_STEPS + STEPS)
    rank.close(None)
    return {name: round(value, 2) for name, value in figures.items()}


def stand_in(address: str, links: list[socket.socket], far: dict[int, socket.socket]) -> None:
    """Run all ranks but the first."""
    torch.set_num_threads(1)
    EarlyCopies._find = lambda _: []  # type: ignore[assignment]  # its scan of the heap disturbs other threads
    with ThreadPoolExecutor(len(links)) as pool:
        for rank, link in enumerate(links, 1):
            pool.submit(
                train, Follower, address, Connections([Link(link)], {0: Link(far[rank])} if rank in far else {})
            )


def measure(count: int) -> dict[str, float]:
    """Return the times of rank 0, with `MACHINE_RANKS` ranks on its machine and the rest on others."""
    links = [socket.socketpair() for _ in range(1, count)]
    far = {rank: socket.socketpair() for rank in range(MACHINE_RANKS, count)}
    with tempfile.TemporaryDirectory() as folder:
        syncer, address = start_syncer(Path(folder) / "run", steps=10**7, learners=1)
        theirs = [pair[1] for pair in links], {rank: pair[1] for rank, pair in far.items()}
        others = mp.get_context("spawn").Process(target=stand_in, args=(address, *theirs))
        others.start()
        try:
            ours = Connections([Link(pair[0]) for pair in links], {rank: Link(pair[0]) for rank, pair in far.items()})
            return train(Leader, address, ours)
        finally:
            others.kill()
            syncer.terminate()
            syncer.wait()


def main() -> None:
    torch.set_num_threads(1)
    few, many = map(measure, COUNTS)
    ratio = round(many["step_ms"] / few["step_ms"], 2)
    write("many_ranks", circumstances() | {"ranks": dict(zip(COUNTS, (few, many), strict=True)), "ratio": ratio})


if __name__ == "__main__":
    main()
