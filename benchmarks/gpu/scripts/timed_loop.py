"""Trains a Llama in windows: `timed_loop.py SIZE SITES`. With a lighthouse, it uses torchft's DiLoCo.

After each window, it writes its peak of GPU memory in bytes to a file.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import torch

from benchmarks.gpu.scripts.llama import DEVICE, ON_GPU, SIZES, Size, TrainingStep, build_llama
from benchmarks.table.scripts.gate import IS_LEARNER, Gate
from benchmarks.table.scripts.torch_loop import torchft_diloco
from examples.language_model.data import read_text

PEAK_FILE = "gpu_peak_bytes"
STEPS = 100_000


def random_batches(size: Size, rows: int) -> Iterator[torch.Tensor]:
    """Yield real text, with two bytes per token. A merge skips work if the model learns nothing."""
    text, _ = read_text([])
    pairs = text.to(DEVICE).long().unfold(0, 2, 2)
    tokens = (256 * pairs[:, 0] + pairs[:, 1]) % size.config.vocabulary
    windows = tokens.unfold(0, size.config.context + 1, 1)
    torch.manual_seed(os.getpid())
    while True:
        yield windows[torch.randint(len(windows), (rows,), device=DEVICE)]


def end_window() -> None:
    if ON_GPU:
        torch.cuda.synchronize()
    Path(PEAK_FILE).write_text(str(torch.cuda.max_memory_allocated() if ON_GPU else 0))


def main(size: Size, sites: int) -> None:
    model = build_llama(size, seed=0)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-4, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    micro_rows = size.micro_rows(sites)
    train_step = TrainingStep(model, optimizer, micro_rows)
    batches = random_batches(size, micro_rows)
    learner = None
    if IS_LEARNER:
        import atoll

        recipe = {"batch_tokens": size.batch_tokens, "micro_batch_tokens": micro_rows * size.config.context}
        learner = atoll.join(model, optimizer, steps=STEPS, **recipe)
    passes = size.rows // micro_rows if learner is None else learner.accumulation
    layers = [model.embed, *model.blocks, model.norm, model.lm_head]
    gate = Gate(end_window)
    with torchft_diloco(model, layers, optimizer) if "TORCHFT_LIGHTHOUSE" in os.environ else nullcontext():
        while True:
            loss = train_step(batches, passes)
            if learner is not None:
                learner.step(loss=loss)
            gate.after_step()


if __name__ == "__main__":
    main(SIZES[sys.argv[1]], int(sys.argv[2]))
