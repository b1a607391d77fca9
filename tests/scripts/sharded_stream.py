"""Trains on a stream that divides its shards among the ranks, saves its position, and records its rows.

With the argument `crash`, the learner that gets there first dies once, after 40 steps. Steps are slow until it is back,
and while the file `hold` exists.
"""

import contextlib
import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset

import atoll

BATCH_ROWS = 4
SHARDS = 200
SHARD_ROWS = 50
RANK = int(os.environ.get("RANK", "0"))
RANKS = int(os.environ.get("WORLD_SIZE", "1"))


class Shards(IterableDataset):
    position = 0

    def __iter__(self):
        shards = random.Random(0).sample(range(SHARDS), SHARDS)[RANK::RANKS]
        rows = [shard * SHARD_ROWS + index for shard in shards for index in range(SHARD_ROWS)]
        for row in rows[self.position :]:
            self.position += 1
            yield torch.tensor([row])
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def crash_once():
    with contextlib.suppress(FileExistsError):
        Path("crashed").touch(exist_ok=False)
        os.kill(os.getpid(), signal.SIGKILL)


def awaits_restart(step):
    return step > 40 and Path("crashed").exists() and not Path("restored").exists()


if RANKS > 1:
    torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(1, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.0)
dataset = Shards()

with atoll.join(model, optimizer, steps=150) as learner:
    state_file = Path(f"{learner.name}.{RANK}.state")
    if state_file.exists():
        dataset.load_state_dict(json.loads(state_file.read_text()))
        Path("restored").touch()
    for step, batch in enumerate(learner.batches(DataLoader(dataset, BATCH_ROWS))):
        with open(f"{learner.name}.{RANK}.rows", "a") as file:
            print(json.dumps(batch[:, 0].tolist()), file=file)
        model(batch / 1e4).sum().backward()
        optimizer.step()
        time.sleep(0.5 if Path("hold").exists() or awaits_restart(step) else 0.03)
        learner.step(BATCH_ROWS)
        state_file.write_text(json.dumps(dataset.state_dict()))
        if step == 40 and "crash" in sys.argv:
            crash_once()
