"""Recipes in which a new optimizer behaves unlike an old one: Adam has a long memory, and some outputs never occur."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from benchmarks.recipe.data import load_corpus, windows
from benchmarks.speedup.gpt import CONTEXT, Gpt
from benchmarks.speedup.tasks import Batch, Task

HELDOUT_TOKENS = 16_384
HELDOUT_BATCH_ROWS = 512
MLP_CONTEXT = 8


class NextByte(Task):
    """Predicts ASCII text with PyTorch's default AdamW and a linear decay, as the tutorial does.

    Args:
        model: Builds the model.
        context: Bytes in one row.
        rows: The total batch.
        row_tokens: Bytes that the model predicts in each row, counted from its end.
    """

    def __init__(self, model: Callable[[], nn.Module], *, context: int, rows: int, row_tokens: int = 1) -> None:
        corpus = load_corpus("stdlib")
        self._train = corpus.train[corpus.train < 128]
        self._heldout = corpus.heldout[corpus.heldout < 128]
        self._model = model
        self._context = context
        self.rows = rows
        self.row_tokens = row_tokens

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return self._model()

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr, fused=True)

    def schedule(self, optimizer: torch.optim.Optimizer, lr: float, progress: float) -> None:
        optimizer.param_groups[0]["lr"] = lr * (1 - progress)

    def row_ids(self, site: int | None) -> range:
        return range(len(self._train) - self._context)

    def _rows(self, text: np.ndarray, starts: np.ndarray) -> Batch:
        inputs, targets = windows(text, starts, self._context)
        return inputs, targets[:, -self.row_tokens :]

    def batch(self, row_ids: np.ndarray) -> Batch:
        return self._rows(self._train, row_ids)

    def loss(self, model: nn.Module) -> float:
        last_start = len(self._heldout) - self._context - 1
        starts = np.linspace(0, last_start, HELDOUT_TOKENS // self.row_tokens).astype(np.int64)
        inputs, targets = self._rows(self._heldout, starts)
        with torch.no_grad():
            logits = torch.cat([model(rows) for rows in inputs.split(HELDOUT_BATCH_ROWS)])
        return float(F.cross_entropy(logits.flatten(0, -2), targets.flatten()))


def _mlp(vocabulary: int, width: int) -> nn.Module:
    layers = nn.Linear(MLP_CONTEXT * 16, width), nn.GELU(), nn.Linear(width, vocabulary)
    return nn.Sequential(nn.Embedding(128, 16), nn.Flatten(), *layers)


def tutorial() -> Task:
    """Return an MLP with two fragments, of which one has the output layer."""
    return NextByte(lambda: _mlp(vocabulary=128, width=64), context=MLP_CONTEXT, rows=192)


def wide_output() -> Task:
    """Return an MLP whose output layer is so large that most fragments have a slice of it."""
    return NextByte(lambda: _mlp(vocabulary=4096, width=32), context=MLP_CONTEXT, rows=48)


def byte_gpt() -> Task:
    """Return a GPT with six fragments."""
    return NextByte(lambda: Gpt(width=32, vocabulary=256), context=CONTEXT, rows=6, row_tokens=CONTEXT)
