"""Typical training loops of several ranks. Each either trains as one learner or fails with a one-line error."""

from __future__ import annotations

import time
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import atoll
from atoll.errors import AtollError
from tests.support.processes.main import emit, sharded


def loop(address: str, number: int, meet: str, how: str, count: int) -> int:
    """Train as one of `count` ranks.

    how: wrapped later | sharded later (after atoll.join) | compiled | mixed precision (of fully_shard) | bf16
    (parameters) | accumulated (two batches a step) | scaled (by a GradScaler, which finds inf in steps 1 and 5) |
    restored (the optimizer, after batch 5 from its checkpoint) | hsdp (two replicas of two ranks).
    """
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(meet, count), rank=number, world_size=count)
    torch.manual_seed(0)
    model = _model_before_join(how, count)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5 if how == "restored" else 0.0)
    learner = atoll.join(model, optimizer, address=address, name="loop", timeout_s=40.0)
    if how == "wrapped later":
        model = nn.parallel.DistributedDataParallel(model)
    elif how == "sharded later":
        fully_shard(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, enabled=how == "scaled")
    torch.manual_seed(1 + number)
    loader = torch.utils.data.DataLoader(range(10**6), batch_size=4, shuffle=True)
    trained = 0
    batches = 0
    rows: list[int] = []
    try:
        running = True
        while running:
            batches += 1
            if batches % 10 == 1:
                data = learner.batches(loader)  # A new pass begins.
            rows += next(data).tolist()
            parts = 2 if how == "accumulated" else 1
            optimizer.zero_grad()
            for _ in range(parts):
                x = torch.randn(4, 16, dtype=torch.bfloat16 if how == "bf16" else torch.float32)
                loss = (model(x).float() - 1.0).square().mean() / parts
                scaler.scale(loss * (float("inf") if scaler.is_enabled() and batches in (1, 5) else 1.0)).backward()
            skipped = _step_with_scaler(scaler, optimizer)
            if not skipped:
                trained += 1
            if how == "restored" and batches == 5:
                _restore(learner, optimizer, meet + " saved")
            time.sleep(0.01)
            running = learner.step(tokens=4 * parts, loss=loss, skipped=skipped)
    except AtollError as error:
        emit("failed", text=str(error))
        return 1
    emit("done", steps=learner.steps, trained=trained, batches=batches, loss=loss.item(), rows=rows)
    dist.destroy_process_group()
    return 0


def _model_before_join(how: str, count: int) -> Any:
    model: Any = nn.Sequential(nn.Linear(16, 10), nn.Tanh(), nn.Linear(10, 16))
    if how == "bf16":
        model = model.to(torch.bfloat16)
    if how in ("compiled", "mixed precision", "accumulated", "restored"):
        policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16 if how == "mixed precision" else None)
        for module in (model[2], model):
            fully_shard(module, mp_policy=policy)
    elif how == "hsdp":
        model, _ = sharded(how, count)
    elif "later" not in how:
        model = nn.parallel.DistributedDataParallel(model)
    if how == "compiled":
        model = torch.compile(model)
    return model


def _step_with_scaler(scaler: Any, optimizer: Any) -> bool:
    """Step the optimizer through the scaler, and return whether the scaler skipped the step."""
    before = scaler.get_scale()
    scaler.step(optimizer)
    scaler.update()
    return bool(scaler.get_scale() < before)


def _restore(learner: Any, optimizer: Any, folder: str) -> None:
    """Save the optimizer, lose its state, and load it."""
    import torch.distributed.checkpoint as dcp

    def momentum() -> list[Any]:
        return [state["momentum_buffer"].to_local().clone() for state in optimizer.state.values()]

    dcp.save({"learner": learner}, checkpoint_id=folder)
    saved = momentum()
    optimizer.state.clear()
    optimizer.zero_grad()
    dcp.load({"learner": learner}, checkpoint_id=folder)
    assert all(before.equal(after) for before, after in zip(saved, momentum(), strict=True))
    assert any(buffer.any() for buffer in saved)
