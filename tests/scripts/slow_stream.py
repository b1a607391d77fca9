"""One of two ranks on a stream: slow_stream.py RANK FOLDER STEPS READ_S.

Rank 1 takes READ_S for each batch. Prints when its loop has received its first batch, and when it had read that batch.
"""

import itertools
import json
import os
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

import atoll

rank = int(sys.argv[1])
steps = int(sys.argv[3])
read_s = float(sys.argv[4])
read_at_s = {}


class Numbers(IterableDataset):
    def __iter__(self):
        for number in itertools.count(rank, 2):
            time.sleep(rank * read_s)
            read_at_s[number] = time.monotonic()
            yield number


dist.init_process_group("gloo", f"file://{sys.argv[2]}/meet", rank=rank, world_size=2)
model = torch.nn.Linear(2, 2)
learner = atoll.join(model, torch.optim.SGD(model.parameters()), name=f"reads-{steps}")
for step, batch in enumerate(learner.batches(DataLoader(Numbers()))):
    if step == 0:
        print(json.dumps({"number": int(batch), "read_s": read_at_s[int(batch)], "received_s": time.monotonic()}))
    if step == steps:
        break
    model.bias.data += 0.01
    time.sleep(0.01)
    learner.step(tokens=1)
sys.stdout.flush()
dist.barrier()
os._exit(0)  # A planned end of its only site would end the run.
