"""The learner of the runs in tests/stored_runs/: stored_run.py files|rows|epochs LOG.

It appends the data it reads to LOG. Stored runs depend on this model and this data, so neither may change.
"""

import sys
import time

import no_compiler  # noqa: F401
import torch
from torch import nn

import atoll
from atoll.protocol.declared_recipe import DeclaredRecipe

BATCH = 8
kind, log_path = sys.argv[1:]
torch.set_num_threads(1)
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(4)))  # Equal sizes would hide a changed cut.
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)

if kind == "files":
    recipe = DeclaredRecipe(tokens=400 * BATCH, batch_tokens=2 * BATCH, own_batch_tokens=BATCH)
    learner = atoll.join(model, optimizer, tokens=recipe.tokens, options=atoll.JoinOptions(recipe=recipe))
    paths = atoll.files([f"part-{number}" for number in range(200)])
    batches = ([f"{path}:{offset}"] for path in paths for offset in range(10))
elif kind == "epochs":
    learner = atoll.join(model, optimizer, epochs=3)
    loader = torch.utils.data.DataLoader(range(640), batch_size=BATCH, shuffle=True)
    batches = (batch.tolist() for _ in learner.epochs() for batch in learner.batches(loader))
else:
    learner = atoll.join(model, optimizer)
    loader = torch.utils.data.DataLoader(range(8000), batch_size=BATCH, shuffle=True)
    batches = (batch.tolist() for batch in learner.batches(loader))

with open(log_path, "a", buffering=1) as log:
    for batch in batches:
        inputs = torch.randn(BATCH, 8)
        loss = (model(inputs) - inputs).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(loss.item(), *batch, file=log)
        time.sleep(0.02)
        if not learner.step(tokens=BATCH, loss=loss):
            break
