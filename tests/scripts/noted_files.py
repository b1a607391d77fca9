"""Trains on the tar files in the folder `data` with loader workers, and appends each rank's samples to a file."""

import os
import time
from pathlib import Path

import torch
import webdataset
from torch.utils.data import DataLoader

import atoll

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
dataset = webdataset.WebDataset(sorted(map(str, Path("data").iterdir())), shardshuffle=False, nodesplitter=None)
learner = atoll.join(model, optimizer)
with open(f"samples-{os.environ['RANK']}.txt", "a", buffering=1) as samples:
    for batch in learner.batches(DataLoader(dataset.decode(), 4, num_workers=2, multiprocessing_context="fork")):
        loss = model(torch.eye(8)[batch["cls"] % 8]).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(*batch["__key__"], file=samples)
        learner.step(tokens=4, loss=loss)
        time.sleep(0.02)
