"""Accumulates its share of a recipe, and records each step: shares.py elastic|stored|stream|short."""

import json
import os
import sys
import time

import torch
from torch.utils.data import DataLoader, IterableDataset

import atoll

KIND = sys.argv[1]
MICRO_ROWS = 2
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
loader = DataLoader(Stream() if KIND == "stream" else range(ROWS), MICRO_ROWS)

if KIND == "short":
    options = atoll.JoinOptions(accumulation=BATCH_ROWS // MICRO_ROWS)
    learner = atoll.join(model, optimizer, epochs=1, steps_per_epoch=ROWS // BATCH_ROWS, options=options)
    first_accumulation = options.accumulation // learner.batch_divisor
else:
    recipe = {"steps": 10**5, "batch_tokens": BATCH_ROWS, "micro_batch_tokens": MICRO_ROWS}
    learner = atoll.join(model, optimizer, **recipe, elastic=KIND == "elastic")
    first_accumulation = learner.accumulation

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
