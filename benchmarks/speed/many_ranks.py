"""How Atoll's time per step on rank 0 grows with the number of ranks.

    python -m benchmarks.speed.many_ranks

Rank 0 and its syncer are real. The other ranks are processes with Atoll's own code, but without a forward pass or a
process group. All are replicas of a model with as many tensors as a 7B transformer, which is the worst case:
rank 0 compares samples of every rank. The figure is CPU time, because the stand-ins share the cores.
"""

from __future__ import annotations

import argparse
import multiprocessing as mp
import socket
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import torch
from torch import nn

from atoll.learner.join import JoinArguments
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.ranks.follower import Follower
from atoll.learner.ranks.leader import Leader
from atoll.learner.ranks.messages import RankSocket
from atoll.learner.ranks.rendezvous import Connections
from benchmarks.common import circumstances, write
from benchmarks.speed.overhead import INTERVAL, start_syncer

COUNTS, MACHINE_RANKS = (8, 64), 8
TENSORS, VALUES = 291, 256
WARM_STEPS, STEPS, STEP_S = 2 * INTERVAL, 4 * INTERVAL, 0.05


def train(kind: type[Leader | Follower], address: str, connections: Connections) -> dict[str, float]:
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
        rank.step(1, 1.0, False, {})
        in_step_s += time.thread_time() - before_s
    others_s = time.process_time() - time.thread_time() - others_s
    figures = {"step_ms": 1e3 * in_step_s / STEPS, "background_ms": 1e3 * others_s / STEPS}
    rank.close(None)
    return {name: round(value, 2) for name, value in figures.items()}


def stand_in(address: str, link: socket.socket, far: socket.socket | None) -> None:
    """Run one of the other ranks."""
    torch.set_num_threads(1)
    train(Follower, address, Connections([RankSocket(link)], {0: RankSocket(far)} if far else {}))


def measure(count: int) -> dict[str, float]:
    """Return the times of rank 0, with `MACHINE_RANKS` ranks on its machine and the rest on others."""
    links = {rank: socket.socketpair() for rank in range(1, count)}
    far = {rank: socket.socketpair() for rank in range(MACHINE_RANKS, count)}
    context = mp.get_context("forkserver")
    context.set_forkserver_preload([Follower.__module__, "benchmarks.speed.overhead"])
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        syncer, address = start_syncer(Path(folder) / "run", steps=10**7, learners=1)
        stack.enter_context(syncer)
        stack.callback(syncer.terminate)
        for rank, (_, theirs) in links.items():
            process = context.Process(target=stand_in, args=(address, theirs, far[rank][1] if rank in far else None))
            process.start()
            stack.callback(process.kill)
        ours = (
            [RankSocket(pair[0]) for pair in links.values()],
            {rank: RankSocket(pair[0]) for rank, pair in far.items()},
        )
        return train(Leader, address, Connections(*ours))


def main() -> None:
    torch.set_num_threads(1)
    few, many = map(measure, COUNTS)
    ratio = round(many["step_ms"] / few["step_ms"], 2)
    write("many_ranks", circumstances() | {"ranks": dict(zip(COUNTS, (few, many), strict=True)), "ratio": ratio})


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    main()
