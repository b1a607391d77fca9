"""Accumulates its share of a recipe, and records each step: shares.py elastic|stored|short|program|stream.

A program may shrink its micro-batch, and `stream` is such a program with a stream that is divided by batches.
"""

import json
import os
import sys
import time

import torch
from torch.utils.data import DataLoader, IterableDataset

import atoll
from atoll.learner.recipe_share import ConfigRecipe, fetch_share
from atoll.plugin import SiteBatch
from atoll.protocol.config import Length

KIND = sys.argv[1]
BATCH_ROWS = 24
RANK = int(os.environ.get("RANK", "0"))
RANKS = int(os.environ.get("WORLD_SIZE", "1"))
ROWS = 12_000 if KIND == "short" else 10**7


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(RANK, ROWS, RANKS))


if RANKS > 1:
    torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(1, 2)
if RANKS > 1:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
micro_rows = 2

if KIND == "short":
    options = atoll.JoinOptions(accumulation=BATCH_ROWS // micro_rows)
    learner = atoll.join(model, optimizer, epochs=1, steps_per_epoch=ROWS // BATCH_ROWS, options=options)
    first_accumulation = options.accumulation // learner.batch_divisor
elif KIND in ("program", "stream"):
    configured = SiteBatch(row_tokens=1, replicas=RANKS, micro_rows=12, micro_rows_multiple=4)
    recipe = ConfigRecipe(site_batch=configured, batch_tokens=BATCH_ROWS, length=Length(steps=10**5))
    share = fetch_share(recipe, RANK, lambda own: [own])
    micro_rows = share.batch.micro_rows
    learner = atoll.join(model, optimizer, tokens=share.recipe.tokens, options=atoll.JoinOptions(recipe=share.recipe))
    first_accumulation = share.batch.accumulation
else:
    recipe = {"steps": 10**5, "batch_tokens": BATCH_ROWS, "micro_batch_tokens": micro_rows}
    learner = atoll.join(model, optimizer, **recipe, elastic=KIND == "elastic")
    first_accumulation = learner.accumulation

loader = DataLoader(Stream() if KIND == "stream" else range(ROWS), micro_rows)
batches = iter(learner.batches(loader))
while learner.running:
    accumulation = learner.accumulation if KIND == "elastic" else first_accumulation
    rows = torch.cat([next(batches) for _ in range(accumulation)])
    model(rows[:, None] / ROWS).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    step = {"pid": os.getpid(), "rows": rows.tolist(), "k": learner.translation.batch_ratio}
    with open(f"{learner.name}.{RANK}.steps", "a") as file:
        print(json.dumps(step), file=file)
    time.sleep(0.1)
    learner.step(len(rows))
