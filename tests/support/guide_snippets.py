"""The variables that the snippets of the guides expect."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn


def names() -> dict[str, Any]:
    """Return the variables that a user's script defines before a snippet."""
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    inputs = torch.randn(8, 4)
    targets = torch.randint(2, (8,))
    loader = [(inputs, targets)] * 3
    return {
        "model": model, "optimizer": optimizer, "loader": loader, "torch": torch,
        "loss_of": nn.functional.cross_entropy, "inputs": inputs,
        "targets": targets, "loss": torch.tensor(1.0), "fresh_model": nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)),
    }  # fmt: skip
