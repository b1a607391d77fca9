"""Trains on a device, and prints what Atoll did to it as JSON: `python -m tests.support.devices.train DEVICE [BUDGET]`.

DEVICE: cuda or sim, both from stand_in.py. `sim` has no float64, like Apple's GPUs.
"""

from __future__ import annotations

import contextlib
import copy
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator

import torch
import torch._dynamo  # This import must come before torch.cuda is replaced.
from torch import nn

import atoll
from tests.support.devices import stand_in
from tests.support.devices.stand_in import state


def make_model() -> nn.Module:
    """Layers of equal shape, and an embedding that is split across fragments."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(2100, 64), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))


@contextlib.contextmanager
def extra_memory(peaks: list[int], own_bytes: int) -> Iterator[None]:
    """Record the peak of device memory in this block, beyond what the script needs without Atoll."""
    state.peak = state.used
    try:
        yield
    finally:
        peaks.append(state.peak - own_bytes)


def main(kind: str, budget: str = "auto", terminate_at: int = 0) -> int:
    model = make_model()
    rows = torch.arange(0, 2100, 100)
    twin = copy.deepcopy(model)
    state.float64 = kind != "sim"
    device = stand_in.install(kind)
    optimizer = torch.optim.SGD(model.to(device).parameters(), lr=0.5, foreach=False)
    inputs = rows.to(device)
    tokens = torch.tensor(len(rows)).to(device)

    def train_step() -> torch.Tensor:
        optimizer.zero_grad()
        loss = (model(inputs) - 0.5).square().mean()
        if kind == "cuda":  # Autograd does not support this device.
            twin.load_state_dict(model.state_dict())
            gradients = torch.autograd.grad((twin(rows) - 0.5).square().mean(), list(twin.parameters()))
            for parameter, gradient in zip(model.parameters(), gradients, strict=True):
                parameter.grad = gradient.to(device)
        else:
            loss.backward()
        optimizer.step()
        state.step += 1
        return loss.detach()

    first_loss = train_step().item()
    own_bytes = state.used
    peaks = []
    waits = Counter()
    quiet_steps = 0
    with extra_memory(peaks, own_bytes):
        learner = atoll.join(model, optimizer, options=atoll.JoinOptions(gpu_buffer_limit=budget))
    with contextlib.suppress(SystemExit):
        while learner.running:
            loss = train_step()
            before = learner.timings
            time.sleep(0.01)
            if learner.steps + 1 == terminate_at:
                os.kill(os.getpid(), signal.SIGTERM)
            state.waits = 0
            with extra_memory(peaks, own_bytes):
                learner.step(tokens=tokens, loss=loss, metrics={"again": loss})
            exchanged = any(learner.timings[cause] != before[cause] for cause in ("capture", "apply"))
            if learner.running and learner.steps > 1:
                waits["exchange" if exchanged else "quiet"] += state.waits
                if not exchanged:
                    quiet_steps += 1
    result = {"waits": waits, "quiet_steps": quiet_steps, "extra_bytes": max(peaks)}
    print(json.dumps(result | {"loss_ratio": loss.item() / first_loss, "sum": checksum(model)}))
    return 0


def checksum(model: nn.Module) -> int:
    return sum(int(parameter.detach().cpu().view(torch.int32).sum()) for parameter in model.parameters())


if __name__ == "__main__":
    main(*sys.argv[1:])
