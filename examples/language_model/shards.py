"""Writes the training text as shuffled files of rows, and reads them: python shards.py FOLDER"""

import argparse
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

import torch
from torch import Tensor

from data import LENGTH, existing_file, read_text

ROW_BYTES = LENGTH + 1


def write_shards(text: Tensor, folder: Path, shards: int, seed: int) -> None:
    """Cut the text into rows, and deal them to the files at random."""
    rows = text.unfold(0, ROW_BYTES, LENGTH)
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))
    folder.mkdir(parents=True, exist_ok=True)
    for number, part in enumerate(order.tensor_split(shards)):
        (folder / f"shard_{number:04}.bin").write_bytes(rows[part].numpy().tobytes())


def list_shards(folder: str) -> list[Path]:
    """Check a folder that was given on the command line."""
    paths = sorted(Path(folder).glob("shard_*.bin"))
    if not paths:
        raise argparse.ArgumentTypeError(f"{folder!r} has no shards; write them with: python shards.py {folder}")
    return paths


def read_rows(paths: Iterable[Path]) -> Iterator[Tensor]:
    for path in paths:
        yield from torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8).view(-1, ROW_BYTES)


def micro_batches(paths: Iterable[Path], size: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield (inputs, targets), int64 [size, LENGTH] each, from all rows of these files."""
    rows = read_rows(paths)
    while batch := list(islice(rows, size)):
        stacked = torch.stack(batch).long()
        yield stacked[:, :-1], stacked[:, 1:]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Write the training text as shuffled files of rows.")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--data", type=existing_file, nargs="+", default=[], help="default: Python's library")
    parser.add_argument("--shards", type=int, default=256)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    training, _ = read_text(args.data)
    write_shards(training, args.folder, args.shards, args.seed)
    print(f"wrote {len(training):,} tokens to {args.shards} files in {args.folder}")
