"""A vocabulary that is mostly unused causes no loss spike at a merge."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from atoll.method.orthogonalize import _rescale
from benchmarks.speedup.gpt import CONTEXT
from benchmarks.speedup.pretraining_task import LlamaBlock
from benchmarks.speedup.tasks import Batch, Task
from benchmarks.speedup.trial import Machine, Trial, decoupled

USED_TOKENS = 39
WIDTH = 32
STEPS = 72


class Chains(Task):
    """Each token has two possible successors. The model is like the smallest GPT of Megatron."""

    rows = 2
    row_tokens = CONTEXT
    clip = 1.0

    def __init__(self, vocabulary: int, *, is_tied: bool) -> None:
        self._vocabulary = vocabulary
        self._is_tied = is_tied
        tokens = [0]
        for branch in np.random.default_rng(0).integers(0, 2, 200 * (CONTEXT + 1) - 1):
            tokens.append((7 * tokens[-1] + 3 + 11 * branch) % USED_TOKENS)
        self._rows: Tensor = torch.tensor(tokens).view(-1, CONTEXT + 1)

    def schedule(self, optimizer, lr: float, progress: float) -> None:
        """Keep the rate constant."""

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        embedding = nn.Embedding(self._vocabulary, WIDTH)
        head = nn.Linear(WIDTH, self._vocabulary, bias=False)
        if self._is_tied:
            head.weight = embedding.weight
        model = nn.Sequential(embedding, LlamaBlock(WIDTH), nn.RMSNorm(WIDTH), head)
        for weight in model.parameters():
            if weight.dim() == 2:
                nn.init.normal_(weight, std=0.02)
        return model

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr)

    def row_ids(self, site: int | None) -> range:
        return range(len(self._rows))

    def batch(self, row_ids: np.ndarray) -> Batch:
        return self._rows[row_ids, :-1], self._rows[row_ids, 1:]

    def loss(self, model: nn.Module) -> float:
        return 0.0


def largest_rise(task: Task) -> float:
    outcome = decoupled(Trial(machines=(Machine(),), steps=STEPS, lr=0.008, settings={"interval": 24}), task)
    return float(np.diff(outcome.curve).max())


@pytest.mark.parametrize("vocabulary", [1024, pytest.param(8192, marks=pytest.mark.slow)])
@pytest.mark.parametrize("is_tied", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_unused_tokens__cause_no_spike(vocabulary: int, is_tied: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.speedup.trial.CURVE_POINTS", 2 * STEPS)
    task = Chains(vocabulary, is_tied=is_tied)
    clipped = largest_rise(task)
    monkeypatch.setattr("atoll.method.orthogonalize._rescale", lambda scale, _, block: _rescale(scale, np.inf, block))
    unclipped = largest_rise(task)
    print(f"the loss rises by up to {clipped:.1f} in one step, and by {unclipped:.1f} without clipping")
    assert clipped < min(2, unclipped)
