"""The textbook loop, on any number of ranks. Prints the steps and the learning rate of each epoch as JSON."""

import json
import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import atoll

EPOCHS = 4
torch.manual_seed(0)
points = torch.rand(1600, 2) * 2 - 1
loader = DataLoader(TensorDataset(points, (points.norm(dim=1) < 0.7).long()), batch_size=8, shuffle=True)
model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2))
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=EPOCHS * len(loader))

learner = atoll.join(model, optimizer, epochs=EPOCHS, steps_per_epoch=len(loader), scheduler=scheduler)
epochs = []
for _ in range(EPOCHS):
    total = 0.0
    count = 0
    for inputs, targets in learner.batches(loader):
        loss = nn.functional.cross_entropy(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()
        time.sleep(0.02)
        learner.step(tokens=len(inputs), loss=loss)
        total = total + loss.item()
        count = count + 1
    epochs.append({"steps": count, "loss": total / count, "rate": scheduler.get_last_lr()[0]})
print(json.dumps(epochs) + "\n", end="", flush=True)
