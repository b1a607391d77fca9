"""Three tiny pretraining recipes in the style of other people's, on the dictionary of pretraining_task.py.

Shapes: B batch, T positions, C width, E experts, H an expert's width.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.recipe.muon import RATE_SHARE, MuonAdamW, OwnMuon
from benchmarks.recipe.training import set_rate
from benchmarks.speedup.gpt import LAYERS, attend, heads, initialize
from benchmarks.speedup.pretraining_task import Pretraining, rotated

ROWS = 32
EXPERTS = 4
CHOSEN_EXPERTS = 2
LOGIT_MAX = 15.0
MOMENTUM_FIRST = 0.85
MOMENTUM_LAST = 0.95
MOMENTUM_RAMP = 0.3
"""Share of the run in which Muon's momentum rises."""


def _rms(x: Tensor) -> Tensor:
    return F.rms_norm(x, x.shape[-1:], eps=1e-6)


def _linear(inputs: int, outputs: int) -> nn.Linear:
    return nn.Linear(inputs, outputs, bias=False)


class Attention(nn.Module):
    """Causal attention with rotary positions, and with normalized queries and keys."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv = _linear(width, 3 * width)
        self.out = _linear(width, width)

    def forward(self, x_BTC: Tensor) -> Tensor:
        query, key, value = heads(self.qkv(x_BTC))
        return self.out(attend(_rms(rotated(query)), _rms(rotated(key)), value))


class NanoBlock(nn.Module):
    """Attention and a squared ReLU. Both begin with no effect."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention = Attention(width)
        self.up = _linear(width, 4 * width)
        self.down = _linear(4 * width, width)
        nn.init.zeros_(self.attention.out.weight)
        nn.init.zeros_(self.down.weight)

    def forward(self, x_BTC: Tensor) -> Tensor:
        x_BTC = x_BTC + self.attention(_rms(x_BTC))
        return x_BTC + self.down(F.relu(self.up(_rms(x_BTC))).square())


class Nano(nn.Module):
    """Has no gains. Learned scalars mix the embedding into each block's input, and the logits are capped."""

    def __init__(self, width: int, vocabulary: int) -> None:
        super().__init__()
        self.words = nn.Embedding(vocabulary, width)
        self.lm_head = _linear(width, vocabulary)
        self.blocks = nn.ModuleList(NanoBlock(width) for _ in range(LAYERS))
        self.stream_scales = nn.Parameter(torch.ones(LAYERS))
        self.embedding_scales = nn.Parameter(torch.full((LAYERS,), 0.1))
        nn.init.normal_(self.lm_head.weight, std=0.001)
        self.compile(dynamic=False)

    def forward(self, tokens: Tensor) -> Tensor:
        x_BTC = embedded_BTC = _rms(self.words(tokens))
        for index, block in enumerate(self.blocks):
            x_BTC = block(self.stream_scales[index] * x_BTC + self.embedding_scales[index] * embedded_BTC)
        return LOGIT_MAX * torch.tanh(self.lm_head(_rms(x_BTC)) / LOGIT_MAX)


class CautiousMuon(OwnMuon):
    """Decays only those entries that the step moves toward zero anyway."""

    def _decay(self, param: Tensor, direction: Tensor, group: dict[str, Any]) -> None:
        param.sub_(param * (param * direction >= 0), alpha=group["lr"] * group["weight_decay"])


class NanoRecipe(Pretraining):
    """In the style of nanochat: Muon with a rising momentum and cautious decay, and a high rate for the embedding."""

    clip = float("inf")

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, model=Nano, rows=ROWS)

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        shares = {"words.weight": 10.0, "lm_head.weight": 0.2, "stream_scales": 0.05, "embedding_scales": 0.5}
        groups = [{"params": [model.get_parameter(name)], RATE_SHARE: share} for name, share in shares.items()]
        adamw = torch.optim.AdamW(groups, lr, betas=(0.8, 0.95), weight_decay=0.0, fused=True)
        matrices = [{"params": list(model.blocks.parameters()), "decoupled_weight_decay": False}]
        return MuonAdamW(CautiousMuon(matrices, lr, weight_decay=0.2, adjust_lr_fn="original"), adamw)

    def schedule(self, optimizer: torch.optim.Optimizer, lr: float, progress: float) -> None:
        set_rate(optimizer, lr * max(0.01, min(1.0, 2 * (1 - progress))))
        rise = min(1.0, progress / MOMENTUM_RAMP)
        optimizer.param_groups[0]["momentum"] = MOMENTUM_FIRST + rise * (MOMENTUM_LAST - MOMENTUM_FIRST)


class GainBlock(nn.Module):
    """Attention and any MLP, each after an RMSNorm with gains."""

    def __init__(self, width: int, mlp: nn.Module) -> None:
        super().__init__()
        self.attention = nn.Sequential(nn.RMSNorm(width, 1e-6), Attention(width))
        self.mlp = nn.Sequential(nn.RMSNorm(width, 1e-6), mlp)

    def forward(self, x_BTC: Tensor) -> Tensor:
        x_BTC = x_BTC + self.attention(x_BTC)
        return x_BTC + self.mlp(x_BTC)


class Tied(nn.Sequential):
    """A model with GELU, whose output layer is its embedding."""

    def __init__(self, width: int, vocabulary: int) -> None:
        mlps = (nn.Sequential(_linear(width, 4 * width), nn.GELU(), _linear(4 * width, width)) for _ in range(LAYERS))
        blocks = (GainBlock(width, mlp) for mlp in mlps)
        super().__init__(nn.Embedding(vocabulary, width), *blocks, nn.RMSNorm(width, 1e-6), _linear(width, vocabulary))
        self[-1].weight = self[0].weight
        initialize(self, width)
        self.compile(dynamic=False)

    def forward(self, tokens: Tensor) -> Tensor:
        for layer in self:
            tokens = layer(tokens)
        return tokens


class TiedRecipe(Pretraining):
    """AdamW with warmup, a stable rate, and a decay over the last fifth."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, model=Tied, rows=ROWS)

    def schedule(self, optimizer: torch.optim.Optimizer, lr: float, progress: float) -> None:
        set_rate(optimizer, lr * max(0.01, min(progress / 0.05, 1.0, (1 - progress) / 0.2)))


class Experts(nn.Module):
    """Each token gets its two best experts. So few are computed fastest for all tokens, and then masked."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.router = _linear(width, EXPERTS)
        self.up = nn.ModuleList(_linear(width, width) for _ in range(EXPERTS))
        self.down = nn.ModuleList(_linear(width, width) for _ in range(EXPERTS))

    def forward(self, x_BTC: Tensor) -> Tensor:
        gates_BTE = self.router(x_BTC).softmax(-1)
        ranks_BTE = (gates_BTE[..., None, :] > gates_BTE[..., None]).sum(-1)
        gates_BTE = gates_BTE * (ranks_BTE < CHOSEN_EXPERTS)
        hidden_BTEH = F.silu(F.linear(x_BTC, torch.cat([up.weight for up in self.up]))).unflatten(-1, (EXPERTS, -1))
        gated = (hidden_BTEH * gates_BTE[..., None]).flatten(-2)
        return F.linear(gated, torch.cat([down.weight for down in self.down], 1))


class Mixture(nn.Module):
    """A mixture of experts. It trains with the cosine schedule of our own recipes."""

    def __init__(self, width: int, vocabulary: int) -> None:
        super().__init__()
        self.words = nn.Embedding(vocabulary, width)
        self.blocks = nn.Sequential(*(GainBlock(width, Experts(width)) for _ in range(LAYERS)))
        self.norm = nn.RMSNorm(width, 1e-6)
        self.lm_head = _linear(width, vocabulary)
        initialize(self, width)
        self.compile(dynamic=False)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.lm_head(self.norm(self.blocks(self.words(tokens))))
