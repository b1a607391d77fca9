"""Trains on the tar files in the folder `data`, on one rank or several."""

import os
import time
from pathlib import Path

import torch
import webdataset
from torch.utils.data import DataLoader

import atoll

model = torch.nn.Linear(8, 8)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
dataset = webdataset.WebDataset(sorted(map(str, Path("data").iterdir())), shardshuffle=False).decode()
learner = atoll.join(model, optimizer)
for batch in learner.batches(DataLoader(dataset, 2)):
    loss = model(torch.eye(8)[batch["cls"] % 8]).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(0.01)
    learner.step(tokens=2, loss=loss)
