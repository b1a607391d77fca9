"""A tiny loop with a recipe: staged_loop.py FOLDER STEPS BATCH_ROWS [LR [TAG]]. It appends its steps to FOLDER/steps.

It reads other rows if the file FOLDER/other-data exists.

It slows down from the progress in the file `hold` on, and a little at its end, where 2% of the budget are six steps.
"""

import json
import sys
import time
from pathlib import Path

import no_compiler  # noqa: F401
import torch

import atoll

folder = Path(sys.argv[1])
steps, batch = map(int, sys.argv[2:4])
lr = float(sys.argv[4]) if len(sys.argv) > 4 else 0.02
options = atoll.JoinOptions(compatibility_tag=sys.argv[5] if len(sys.argv) > 5 else "")
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), lr, weight_decay=lr)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=steps)
load_folder, save_folder = atoll.checkpoint_folders(folder)
step = 0
if (load_folder / "state").exists():
    step, *states = torch.load(load_folder / "state", weights_only=False)
    for part, state in zip((model, optimizer, scheduler), states, strict=True):
        part.load_state_dict(state)

recipe = {"steps": steps, "batch_tokens": batch, "micro_batch_tokens": 4}
learner = atoll.join(model, optimizer, **recipe, resumed_step=step, scheduler=scheduler, options=options)
first_row = 10**6 if (folder / "other-data").exists() else 0
batches = learner.batches(torch.utils.data.DataLoader(range(first_row, first_row + 200_000), batch_size=4))
while learner.running:
    rows = [row for _ in range(learner.accumulation) for row in next(batches).tolist()]
    inputs = torch.randn(len(rows), 8)
    loss = (model(inputs) - inputs).square().mean()
    loss.backward()
    group = optimizer.param_groups[0]
    line = {"rows": rows, "loss": loss.item(), "lr": group["lr"], "decay": group["weight_decay"]}
    line |= {"progress": learner.progress, "adam": int(optimizer.state[model[0].bias].get("step", 0))}
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    with (folder / "steps").open("a") as file:
        file.write(json.dumps(line) + "\n")
    is_held = Path("hold").exists() and learner.progress >= float(Path("hold").read_text() or 1)
    step_s = 0.02 if learner.progress < 0.9 else 0.15
    time.sleep(0.5 if is_held else step_s)
    learner.step(loss=loss)
    if learner.checkpoint_step % 10 == 0:
        states = [part.state_dict() for part in (model, optimizer, scheduler)]
        torch.save([learner.checkpoint_step, *states], save_folder / "unfinished")
        (save_folder / "unfinished").replace(save_folder / "state")
