"""A loop with a recipe and checkpoints, for tests/stored_runs/: stored_loop.py STEPS BATCH_ROWS LOG.

It appends its loss and rows to LOG, and its position and learning rate to LOG.jsonl. Stored runs depend on this model,
this data and this folder, so none of them may change.
"""

import json
import os
import sys
import time
from pathlib import Path

import no_compiler  # noqa: F401
import torch
from torch import nn

import atoll

MICRO_BATCH = 8
steps, batch = map(int, sys.argv[1:3])
log_path = sys.argv[3]
torch.set_num_threads(1)
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(4)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)

load_folder = folder = Path("checkpoints")
folder.mkdir(exist_ok=True)
if os.environ.get("ASKS_FOR_FOLDERS"):
    load_folder, folder = atoll.checkpoint_folders(folder)
step = max((int(file.stem) for file in load_folder.glob("*.pt")), default=0)
if step:
    optimizer.load_state_dict(torch.load(load_folder / f"{step}.pt"))


def save_checkpoint(number: int) -> None:
    older_files = list(folder.glob("*.pt"))
    torch.save(optimizer.state_dict(), folder / "unfinished")
    (folder / "unfinished").replace(folder / f"{number}.pt")
    for file in older_files:
        file.unlink()


learner = atoll.join(
    model, optimizer, steps=steps, batch_tokens=batch, micro_batch_tokens=MICRO_BATCH, resumed_step=step
)
batches = learner.batches(torch.utils.data.DataLoader(range(8000), batch_size=MICRO_BATCH, shuffle=True))
with open(log_path, "a", buffering=1) as log, open(f"{log_path}.jsonl", "a", buffering=1) as positions:
    while learner.running:
        rows = [row for _ in range(learner.accumulation) for row in next(batches).tolist()]
        inputs = torch.randn(len(rows), 8)
        loss = (model(inputs) - inputs).square().mean()
        position = {
            "progress": learner.progress,
            "number": learner.checkpoint_step,
            "lr_factor": learner.lr_factor,
            "adam": int(optimizer.state[model[0].weight].get("step", 0)),
        }
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(loss.item(), *rows, file=log)
        print(json.dumps(position), file=positions)
        # The loop trains on until it hears of the end, which takes a busy syncer some tenths of a second.
        time.sleep(0.02 if learner.progress < 0.95 else 0.2)
        learner.step(loss=loss)
        if learner.checkpoint_step % 10 == 0:
            save_checkpoint(learner.checkpoint_step)
