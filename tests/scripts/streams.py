"""Trains on a stream, and records its rows: streams.py litdata|tokens|mix|fabric|ignored|seeded|undivided FOLDER."""

import itertools
import json
import os
import random
import sys
import time

import torch
from torch.utils.data import DataLoader, IterableDataset

import atoll

KIND, FOLDER = sys.argv[1:]
BATCH_ROWS = 4
BLOCK_TOKENS = 8


class Numbers(IterableDataset):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch if KIND == "seeded" else 0

    def __iter__(self):
        chance = random.Random(f"{self.epoch} {os.environ.get('RANK')}")
        return (torch.tensor([chance.randrange(10**7)]) for _ in itertools.count())


def lit_loader():
    from litdata import CombinedStreamingDataset, StreamingDataLoader, StreamingDataset, TokensLoader

    if KIND == "tokens":
        dataset = StreamingDataset(f"{FOLDER}/tokens", item_loader=TokensLoader(BLOCK_TOKENS), shuffle=True)
    elif KIND == "mix":
        parts = [StreamingDataset(f"{FOLDER}/{name}", shuffle=True) for name in ("rows", "compressed")]
        dataset = CombinedStreamingDataset(parts, weights=(0.75, 0.25), iterate_over_all=False)
    else:
        dataset = StreamingDataset(f"{FOLDER}/rows", shuffle=True)
    return StreamingDataLoader(dataset, batch_size=BATCH_ROWS, num_workers=int(KIND in ("tokens", "mix")))


def main():
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0 if "RANK" in os.environ else 1e-3)
    loader = DataLoader(Numbers(), BATCH_ROWS) if KIND in ("ignored", "seeded", "undivided") else lit_loader()
    if KIND == "fabric":
        from lightning.fabric import Fabric

        fabric = Fabric(accelerator="cpu")
        model, optimizer = fabric.setup(model, optimizer)
        loader = fabric.setup_dataloaders(loader)

    with atoll.join(model, optimizer, steps=100) as learner:
        for batch in loader if KIND == "undivided" else learner.batches(loader):
            with open(f"{learner.name}.{os.environ.get('RANK', 0)}.rows", "a") as file:
                print(json.dumps(batch[:, 0].tolist()), file=file)
            model(batch[:, :1] / 1e7).sum().backward()
            optimizer.step()
            time.sleep(0.02)
            if not learner.step(BATCH_ROWS):
                break


if __name__ == "__main__":
    main()
