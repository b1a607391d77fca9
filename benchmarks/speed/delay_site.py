"""One rank of `benchmarks.speed.delay`: FSDP2 on the stand-in GPU, where a CUDA graph stands for the step's work."""

from __future__ import annotations

import os
import sys
from collections import deque

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import atoll

WIDTH = 64
LAYERS = 24


def main(steps: int, steps_ahead: int) -> None:
    """Train. The host runs `steps_ahead` steps ahead of its GPU."""
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).to(device)
    fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    for weight in model.parameters():
        weight.grad = torch.ones_like(weight)
    counter = torch.zeros(1, device=device)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        counter.add_(1)
    step_ends: deque[torch.cuda.Event] = deque()
    with atoll.join(model, optimizer, steps=steps) as learner:
        while learner.running:
            optimizer.step()
            graph.replay()
            step_ends.append(torch.cuda.current_stream().record_event())
            if len(step_ends) > steps_ahead:
                step_ends.popleft().synchronize()
            learner.step(tokens=1)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
