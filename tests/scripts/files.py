"""A learner that reads FOLDER/*.jsonl, and notes the rows that each rank receives: files.py FOLDER own|stream.

own: the script reads what `atoll.files` yields. stream: all ranks share their batches, as in tensor parallelism.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch

import atoll

torch.set_num_threads(1)
folder = Path(sys.argv[1])
rank = os.environ.get("RANK", "0")
paths = sorted(map(str, folder.glob("*.jsonl")))


def own_batches():
    for path in atoll.files(paths):
        rows = [json.loads(line)["row"] for line in Path(path).read_text().splitlines()]
        yield from (rows[first : first + 8] for first in range(0, len(rows), 8))


def stream_batches():
    import datasets

    stream = datasets.load_dataset("json", data_files=paths, streaming=True, split="train").shuffle(buffer_size=16)
    loader = torch.utils.data.DataLoader(stream, batch_size=8, num_workers=1, multiprocessing_context="fork")
    return (batch["row"].tolist() for batch in learner.batches(loader))


group = None
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    group = torch.distributed.new_subgroups(1)[0]
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
learner = atoll.join(model, optimizer, data_group=group)
with open(folder / f"{learner.name}.{rank}.{os.getpid()}.rows", "w", buffering=1) as received:
    for rows in own_batches() if sys.argv[2] == "own" else stream_batches():
        print(*rows, file=received)
        loss = model(torch.randn(8, 8)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.02)
        if not learner.step(tokens=8, loss=loss):
            break
