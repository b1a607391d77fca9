"""Sites with four private classes each. l2 has a weak machine, and l3 forgets to declare its data."""

import os
import time

import no_compiler  # noqa: F401
import torch
from torch import nn

import atoll

torch.set_num_threads(1)
torch.manual_seed(0)
name = os.environ["ATOLL_NAME"]
labels = torch.randint(8, (4000,))
inputs = torch.randn(8, 16)[labels] + torch.randn(4000, 16)
own = (labels >= 4) == (name == "l2")
batch, step_s = (16, 0.02) if name == "l2" else (64, 0.01)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(inputs[own], labels[own]), batch, shuffle=True)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 8))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

# l1 declares its data in `join`, and l2 in `batches`.
learner = atoll.join(model, optimizer, shared=name != "l1")
for rows, targets in learner.batches(loader, shared=name != "l2"):
    loss = nn.functional.cross_entropy(model(rows), targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(step_s)
    if not learner.step(tokens=len(rows), loss=loss):
        break
print(f"progress {learner.progress}", flush=True)
