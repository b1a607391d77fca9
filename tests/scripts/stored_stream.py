"""A loop over a stream, for tests/stored_runs/: stored_stream.py files|batches|one_way|rows|seed LOG.

It appends its loss and rows to LOG. Stored runs depend on this model and this data, so neither may change.
"""

import multiprocessing
import random
import sys
import time

import no_compiler  # noqa: F401
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import atoll

BATCH = 8
PASS_ROWS = 400
ROWS = 4000
TAR_FILES = 20


class Passes(IterableDataset):
    """Has other rows in each pass."""

    def set_epoch(self, epoch):
        self.first = epoch % 100 * PASS_ROWS

    def __iter__(self):
        return iter(random.Random(0).sample(range(self.first, self.first + PASS_ROWS), PASS_ROWS))


class OneWay(IterableDataset):
    """Counts its passes in shared memory, and shuffles by that number."""

    def __init__(self):
        self.passes = multiprocessing.Value("i")

    def __iter__(self):
        self.passes.value += 1
        return iter(random.Random(self.passes.value).sample(range(ROWS), ROWS))


class Indexed(IterableDataset):
    def __len__(self):
        return ROWS

    def __getitem__(self, row):
        return range(ROWS)[row]

    def __iter__(self):
        return (self[row] for row in random.Random(0).sample(range(ROWS), ROWS))


class Seeded(IterableDataset):
    def __len__(self):
        return 10**7

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        chance = random.Random(self.epoch)
        return (chance.randrange(10**12) for _ in range(len(self)))


def tar_files():
    import webdataset

    paths = [f"part-{number}.tar" for number in range(TAR_FILES)]
    for number, path in enumerate(paths):
        with webdataset.TarWriter(path, mtime=0) as writer:
            for row in range(number, ROWS, TAR_FILES):
                writer.write({"__key__": str(row), "cls": row})
    return webdataset.WebDataset(paths, shardshuffle=TAR_FILES).map(lambda sample: int(sample["cls"]))


kind, log_path = sys.argv[1:]
streams = {"files": tar_files, "batches": Passes, "one_way": OneWay, "rows": Indexed, "seed": Seeded}
torch.set_num_threads(1)
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(4)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)

learner = atoll.join(model, optimizer, steps=240)
with open(log_path, "a", buffering=1) as log:
    for batch in learner.batches(DataLoader(streams[kind](), BATCH)):
        inputs = torch.randn(BATCH, 8)
        loss = (model(inputs) - inputs).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(loss.item(), *batch.tolist(), file=log)
        time.sleep(0.02)
        learner.step(tokens=BATCH, loss=loss)
