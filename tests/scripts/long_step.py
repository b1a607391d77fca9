"""A loop with a loader's worker, and one token per step and rank.

Each step lasts for STEP_S seconds. After SHORT_STEPS steps, the next one creates the file `long step`, and is longer by
as many seconds as the last argument says.
"""

import os
import sys
import time
from pathlib import Path

import torch

import atoll

if int(os.environ.get("WORLD_SIZE", "1")) > 1:
    torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(4, 4)
learner = atoll.join(model, torch.optim.SGD(model.parameters()), steps=10**6)
for _ in learner.batches(torch.utils.data.DataLoader(range(999), num_workers=1, multiprocessing_context="fork")):
    if learner.steps == int(os.environ.get("SHORT_STEPS", "20")):
        Path("long step").touch()
        time.sleep(float(sys.argv[-1]))
    model.bias.data += 0.01
    time.sleep(float(os.environ.get("STEP_S", "0.05")))
    learner.step(1)
