"""A learner that shares its data set, and notes each row that its loop receives: rows.py FOLDER ROWS [custom]."""

import os
import sys
import time
from pathlib import Path

import no_compiler  # noqa: F401
import torch
from torch import nn
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

import atoll

torch.set_num_threads(1)
folder = Path(sys.argv[1])
rows = int(sys.argv[2])
model = nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
order = {"sampler": SubsetRandomSampler(range(rows))} if "custom" in sys.argv else {"shuffle": True}
loader = DataLoader(TensorDataset(torch.arange(rows)), batch_size=8, **order)
learner = atoll.join(model, optimizer)
with open(folder / f"{learner.name}-{os.getpid()}", "w", buffering=1) as received:
    for (batch,) in learner.batches(loader):
        print(*batch.tolist(), file=received)
        loss = model(torch.randn(8, 8)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.01)
        if not learner.step(tokens=8, loss=loss):
            break
(folder.parent / f"unleased-{learner.name}").write_text(str(learner._rank.data.requests.unleased_samples))
