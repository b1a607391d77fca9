"""Trains a classifier. Learner l3 has its classes in another order, and l4 has five times the learning rate."""

import os
import time

import no_compiler  # noqa: F401
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import atoll

STEP_S = 0.04

torch.set_num_threads(1)
torch.manual_seed(0)
inputs = torch.randn(20_000, 16)
labels = (inputs @ torch.randn(16, 8)).argmax(1)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 8))
name = os.environ["ATOLL_NAME"]
labels = (labels + 1) % 8 if name == "l3" else labels
optimizer = torch.optim.SGD(model.parameters(), 0.05 if name == "l4" else 0.01)

learner = atoll.join(model, optimizer)
loader = DataLoader(TensorDataset(inputs, labels), batch_size=64, shuffle=True)
for batch, targets in learner.batches(loader, verify=False):  # Otherwise l3 would be refused before it trains.
    loss = nn.functional.cross_entropy(model(batch), targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(STEP_S)
    learner.step(tokens=len(batch), loss=loss)
