"""Pretrains a Llama as the guide says: `pretrain.py CORPUS SIZE OPTIMIZER RATE STEPS SITES SEED`."""

import sys
import time
from pathlib import Path

import numpy as np
import torch

import atoll
from benchmarks.gpu.corpus import TRAINING
from benchmarks.gpu.scripts.llama import DEVICE, ON_GPU, SIZES, Size, TrainingStep, build_llama
from benchmarks.recipe.schedule import rate_factor
from benchmarks.recipe.training import WARMUP, WEIGHT_DECAY, make_optimizer, set_rate
from benchmarks.speedup.pretraining_task import MUON_LR_RATIO

SITE_STEP_S_MIN = 0.1
"""Sites pad shorter steps. Otherwise their delay and interval would depend on how many others share the GPU."""


def read_rows(file: Path, size: Size) -> torch.Tensor:
    """Return int16 [rows, context + 1] on the device."""
    tokens = torch.from_numpy(np.load(file)).to(DEVICE)
    return tokens.unfold(0, size.config.context + 1, size.config.context)


def main(corpus: Path, size: Size, inner: str, rate: float, steps: int, sites: int, seed: int) -> None:
    model = build_llama(size, seed)
    optimizer = make_optimizer(model, lr=rate, weight_decay=WEIGHT_DECAY, inner=inner, muon_lr=MUON_LR_RATIO * rate)
    micro_rows = size.micro_rows(sites)
    train_step = TrainingStep(model, optimizer, micro_rows)
    rows = read_rows(corpus / TRAINING, size)
    loader = torch.utils.data.DataLoader(range(len(rows)), micro_rows, shuffle=True, drop_last=True)
    micro_tokens = micro_rows * size.config.context
    learner = atoll.join(model, optimizer, steps=steps, batch_tokens=size.batch_tokens, micro_batch_tokens=micro_tokens)

    def rows_of(numbers: torch.Tensor) -> torch.Tensor:
        pinned = numbers.pin_memory() if ON_GPU else numbers
        return rows[pinned.to(DEVICE, non_blocking=True)].long()

    batches = map(rows_of, learner.batches(loader))
    while learner.running:
        due_s = time.monotonic() + SITE_STEP_S_MIN
        set_rate(optimizer, rate * rate_factor(learner.recipe_step / steps, warmup=WARMUP))
        loss = train_step(batches, learner.accumulation)
        learner.step(loss=loss)
        if sites > 1:
            time.sleep(max(0, due_s - time.monotonic()))


if __name__ == "__main__":
    corpus, size_name, inner, rate, *counts = sys.argv[1:]
    main(Path(corpus), SIZES[size_name], inner, float(rate), *map(int, counts))
