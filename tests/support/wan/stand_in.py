"""`python stand_in.py VALUES STEP_S`: a learner whose step is a random change and a sleep. Prints its times as JSON."""

import json
import sys
import time

import torch

import atoll

LAYERS = 48

torch.set_num_threads(1)
width = int((float(sys.argv[1]) / LAYERS) ** 0.5)
step_s = float(sys.argv[2])
model = torch.nn.ModuleList(torch.nn.Linear(width, width, bias=False) for _ in range(LAYERS))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
noise = torch.randn(2 * width * width)

begun_s = time.monotonic()
learner = atoll.join(model, optimizer)
joined_s = time.monotonic()
running = True
while running:
    due_s = time.monotonic() + step_s
    for parameter in model.parameters():
        start = int(torch.randint(parameter.numel(), ()))
        parameter.grad = noise[start : start + parameter.numel()].view_as(parameter)
    optimizer.step()
    time.sleep(max(0, due_s - time.monotonic()))
    last_s = time.monotonic()
    running = learner.step(tokens=1000, loss=1.0)
times = {"join_s": joined_s - begun_s, "training_s": last_s - joined_s, "last_step_s": time.monotonic() - last_s}
print(json.dumps({name: round(value, 1) for name, value in times.items()}))
