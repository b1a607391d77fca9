"""A script like a user's: a small model, a loop, and two lines for Atoll."""

import argparse
import time
from pathlib import Path

import no_compiler  # noqa: F401
import torch
from torch import nn

import atoll

parser = argparse.ArgumentParser()
parser.add_argument("--step-s", type=float, default=0.0, help="seconds that a step takes at least")
parser.add_argument("--slow", default="", help="name of a learner whose steps take half as long again")
parser.add_argument("--steps", type=int, default=0, help="end after this many steps; 0: with the run")
parser.add_argument("--spike", type=Path, help="the loss is five times as high while this file exists")
arguments = parser.parse_args()

torch.set_num_threads(1)
torch.manual_seed(0)
model = nn.Sequential(nn.Embedding(32, 16), nn.Flatten(), nn.Linear(16 * 4, 64), nn.GELU(), nn.Linear(64, 32))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

learner = atoll.join(model, optimizer)
print(f"{learner.name} joined at {learner.progress:.0%}", flush=True)
generator = torch.Generator().manual_seed(learner.data_seed)
running = True
steps = 0
while running and (steps < arguments.steps or not arguments.steps):
    started = time.monotonic()
    inputs = torch.randint(32, (64, 4), generator=generator)
    loss = nn.functional.cross_entropy(model(inputs), inputs.sum(1) % 32)
    if arguments.spike and arguments.spike.exists():
        loss = 5 * loss
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    steps += 1
    busy_s = max(arguments.step_s, time.monotonic() - started)
    time.sleep(max(0.0, busy_s * (1.5 if learner.name == arguments.slow else 1.0) + started - time.monotonic()))
    running = learner.step(tokens=256, loss=loss, metrics={"step": steps})
print(f"{learner.name} made {steps} steps", flush=True)
