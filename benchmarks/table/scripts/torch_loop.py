"""A PyTorch loop: `torch_loop.py SIZE`. Under torchrun it uses FSDP2, and with a lighthouse torchft's DiLoCo."""

import os
import sys
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import nn

from benchmarks.table.scripts.gate import IS_LEARNER, Gate
from benchmarks.table.scripts.sizes import LENGTH, SIZES
from benchmarks.table.scripts.text import random_rows
from examples.language_model.model import LanguageModel


def shard(model: LanguageModel) -> None:
    from torch.distributed.fsdp import fully_shard

    torch.distributed.init_process_group("gloo")
    for module in (*model.blocks, model):
        fully_shard(module)


def torchft_diloco(
    model: nn.Module, layers: list[nn.Module], optimizer: torch.optim.Optimizer
) -> AbstractContextManager[object]:
    from benchmarks.faults.peers.torchft_setup import diloco, manager_of

    manager = manager_of(model, optimizer, "127.0.0.1", f"site{os.getpid()}", timeout_s=600, use_async_quorum=False)
    return diloco(manager, layers, optimizer, outer_lr=1.0, outer_momentum=0.9, delay_steps=11, alpha=0.5)


def main(size_name: str) -> None:
    size = SIZES[size_name]
    torch.manual_seed(0)
    model = LanguageModel(size.layers, size.width)
    if "RANK" in os.environ:
        shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, weight_decay=0.1, fused=True)
    learner = None
    if IS_LEARNER:
        import atoll

        learner = atoll.join(model, optimizer)
    layers = [model.embed, *model.blocks, model.lm_head]
    gate = Gate()
    with torchft_diloco(model, layers, optimizer) if "TORCHFT_LIGHTHOUSE" in os.environ else nullcontext():
        for rows in map(torch.from_numpy, random_rows(size.rows)):
            loss = nn.functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())
            optimizer.zero_grad()
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            if learner is not None:
                learner.step(tokens=size.rows * LENGTH, loss=loss)
            gate.after_step()


if __name__ == "__main__":
    main(sys.argv[1])
