"""A loop that reads batches and trains on none of them. It goes through CASES, for WINDOWS windows each."""

import io
import itertools
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.table.scripts.gate import IS_LEARNER, Gate
from benchmarks.table.scripts.text import ROWS

WINDOW_STEPS = {"a data set": 200, "a WebDataset": 24, "any other stream": 200}
"""Each window must span several leases, because a stream skips the others' batches between two of them."""
CASES = list(itertools.product(WINDOW_STEPS, (8, 256)))
"""The kind of loader, and the rows of its batches."""
STEP_ROWS = 1024
WINDOWS = 5
FILES = 40
FILE_ROWS = 1000


def write_files(folder: Path) -> None:
    for number in range(FILES):
        with tarfile.open(folder / f"{number}.tar", "w") as archive:
            for row in range(number * FILE_ROWS, (number + 1) * FILE_ROWS):
                entry = tarfile.TarInfo(f"{row}.bytes")
                entry.size = ROWS[row].nbytes
                archive.addfile(entry, io.BytesIO(ROWS[row].tobytes()))


def loader_of(kind: str, rows: int) -> Any:
    import webdataset
    from torch.utils.data import DataLoader, Dataset, IterableDataset

    class Rows(Dataset):
        def __len__(self) -> int:
            return len(ROWS)

        def __getitem__(self, index: int) -> np.ndarray:
            return ROWS[index].astype(np.int64)

    class Stream(IterableDataset):
        def __iter__(self) -> Iterator[np.ndarray]:
            return (row.astype(np.int64) for row in ROWS)

    if kind == "a data set":
        return DataLoader(Rows(), rows, shuffle=True)
    if kind == "any other stream":
        return DataLoader(Stream(), rows)
    files = webdataset.WebDataset([f"{number}.tar" for number in range(FILES)], shardshuffle=False)
    return DataLoader(files.map(lambda sample: np.frombuffer(sample["bytes"], np.uint8).astype(np.int64)), rows)


def endless(loader: Any) -> Iterator[Any]:
    while True:
        yield from loader


def main() -> None:
    import torch

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    learner = None
    if IS_LEARNER:
        import atoll

        learner = atoll.join(model, optimizer)
    gate = Gate()
    gate.after_step()
    for kind, rows in CASES:
        loader = loader_of(kind, rows)
        batches = endless(loader) if learner is None else iter(learner.batches(loader, verify=False))
        for _ in range(WINDOWS * WINDOW_STEPS[kind]):
            for _ in range(STEP_ROWS // rows):
                next(batches)
            model(torch.ones(1)).backward()
            optimizer.step()
            if learner is not None:
                learner.step(tokens=STEP_ROWS, loss=1.0)
            gate.after_step()


if __name__ == "__main__":
    main()
