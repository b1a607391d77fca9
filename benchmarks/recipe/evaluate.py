"""Held-out loss."""

from __future__ import annotations

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from benchmarks.recipe.data import Corpus, check_heldout, windows


def evaluate(model: nn.Module, corpus: Corpus, *, batches: int = 8, batch: int = 16, length: int = 128) -> float:
    """Return the mean loss in nats per byte over batches*batch windows of held-out bytes, the same ones in every call.

    The windows are evenly spaced and overlap if there is little held-out text. Restores the model's training mode.
    """
    check_heldout(corpus, length)
    starts = np.linspace(0, len(corpus.heldout) - length - 1, batches * batch).astype(np.int64)
    device = next(model.parameters()).device
    was_training = model.training
    model.eval()
    total = 0.0
    with torch.no_grad():
        for rows in starts.reshape(batches, batch):
            inputs, targets = (x.to(device) for x in windows(corpus.heldout, rows, length))
            total += F.cross_entropy(model(inputs).float().flatten(0, 1), targets.flatten()).item()
    model.train(was_training)
    return total / batches
