"""Prints the held-out loss of a model that pretrain.py has trained: `evaluate.py CORPUS SIZE MODEL_FILE`."""

import sys
from pathlib import Path

import torch

import atoll
from benchmarks.gpu.corpus import HELD_OUT
from benchmarks.gpu.scripts.llama import SIZES, Size, build_llama, cross_entropy
from benchmarks.gpu.scripts.pretrain import read_rows


@torch.no_grad()
def held_out_loss(corpus: Path, size: Size, model_file: str) -> float:
    model = build_llama(size, seed=0)
    atoll.load(model, model_file)
    rows = read_rows(corpus / HELD_OUT, size).long()
    total = sum(len(batch) * cross_entropy(model(batch[:, :-1]), batch[:, 1:]) for batch in rows.split(size.rows))
    return float(total) / len(rows)


if __name__ == "__main__":
    print(f"{held_out_loss(Path(sys.argv[1]), SIZES[sys.argv[2]], sys.argv[3]):.5f}")
