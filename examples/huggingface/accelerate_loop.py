"""A training loop of Accelerate, with gradient accumulation, as a learner.

atoll run --run runs/accelerate --learners 2 accelerate_loop.py
"""

import torch
from accelerate import Accelerator
from torch import nn

from atoll.integrations.accelerate import run_epochs

accelerator = Accelerator(gradient_accumulation_steps=4)
points = torch.rand(4096, 2, generator=torch.Generator().manual_seed(0)) * 2 - 1
# A point is inside or outside of a circle.
data = torch.utils.data.TensorDataset(points, (points.norm(dim=1) < 0.7).long())
model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 2))
model, optimizer, loader = accelerator.prepare(
    model,
    torch.optim.AdamW(model.parameters(), lr=1e-2),
    torch.utils.data.DataLoader(data, batch_size=32, shuffle=True),
)

for _epoch in run_epochs(accelerator, steps=300):
    for inputs, targets in loader:
        with accelerator.accumulate(model):
            loss = nn.functional.cross_entropy(model(inputs), targets)
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
