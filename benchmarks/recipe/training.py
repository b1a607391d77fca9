"""One training step, and the settings with which all trials train."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.errors import DivergedError
from benchmarks.recipe.muon import MUON_LR, RATE_SHARE, MuonAdamW, hidden_matrices, make_muon

INNERS = ("adamw", "muon")
WARMUP = 0.05
"""Share of the run in which the learning rate rises."""
WEIGHT_DECAY = 0.1
"""Weight decay, applied to matrices only."""
CLIP = 1.0
"""Largest gradient norm."""


@dataclass(frozen=True, kw_only=True)
class Preset:
    """Defaults for a model on one CPU core."""

    batch: int
    """Windows per step."""
    length: int
    """Bytes per window."""
    lr: float
    """Peak learning rate of AdamW when it trains the whole model."""


PRESETS = {
    "micro": Preset(batch=8, length=32, lr=1.6e-2),
    "mini": Preset(batch=8, length=64, lr=4e-3),
    "wide": Preset(batch=8, length=32, lr=2e-3),
    "tiny": Preset(batch=8, length=128, lr=4e-3),
    "small": Preset(batch=4, length=256, lr=1e-3),
}


def make_optimizer(
    model: nn.Module, *, lr: float, weight_decay: float, inner: str = "adamw", muon_lr: float | None = None
) -> torch.optim.Optimizer:
    """Create AdamW with betas 0.9 and 0.95, optionally with Muon. Weight decay applies to matrices, not to gains."""
    matrices = hidden_matrices(model) if inner == "muon" else []
    muon_ids = {id(p) for p in matrices}
    parameters = [p for p in model.parameters() if p.requires_grad and id(p) not in muon_ids]
    groups = [
        {"params": [p for p in parameters if p.dim() >= 2], "weight_decay": weight_decay},
        {"params": [p for p in parameters if p.dim() < 2], "weight_decay": 0.0},
    ]
    adamw = torch.optim.AdamW([g for g in groups if g["params"]], lr=lr, betas=(0.9, 0.95), fused=True)
    if inner != "muon":
        return adamw
    return MuonAdamW(make_muon(matrices, lr=lr, muon_lr=muon_lr or MUON_LR, weight_decay=weight_decay), adamw)


def set_rate(optimizer: torch.optim.Optimizer, lr: float) -> None:
    """Set the learning rate of every group; Muon's is a fixed multiple of it."""
    for group in optimizer.param_groups:
        group["lr"] = lr * group.get(RATE_SHARE, 1.0)


def train_step(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    inputs: Tensor,
    targets: Tensor,
    *,
    clip: float,
    who: str,
) -> float:
    """Train one step on int64 [B, T] inputs and targets; return the loss in nats per token.

    Raises DivergedError before a non-finite step is applied.
    """
    loss = F.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())
    value: float = loss.item()  # This call waits for the device.
    optimizer.zero_grad(set_to_none=True)
    loss.backward()
    if not math.isfinite(value):
        raise DivergedError(f"loss {value} of {who} is not finite; lower the learning rate or check the data")
    norm = nn.utils.clip_grad_norm_(model.parameters(), clip).item()  # This call waits for the device.
    if not math.isfinite(norm):
        raise DivergedError(f"gradient norm {norm} of {who} is not finite; lower the learning rate")
    optimizer.step()
    return value
