"""One rank of a site. It appends its PID to `steps` in its working directory after each step."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import atoll

if Path("broken").exists():
    sys.exit("RuntimeError: this node is broken")
dist.init_process_group("gloo")
model = torch.nn.Linear(8, 8)
model.ballast = torch.nn.Parameter(torch.zeros(int(os.environ.get("BALLAST_VALUES", "1"))))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
learner = atoll.join(model, optimizer)
while learner.running:
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    for parameter in (model.weight, model.bias):
        dist.all_reduce(parameter.grad)
    optimizer.step()
    learner.step(tokens=4)
    with Path("steps").open("a") as file:
        print(os.getpid(), file=file)
    time.sleep(0.03)  # the time of a real step
dist.destroy_process_group()
