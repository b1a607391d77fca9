"""A small byte-level transformer.

Shapes: B batch, T positions, C width, N heads, D head width, F hidden, V vocabulary.

Sizes are chosen so that whole tensors pack evenly into fragments: no tensor exceeds 1/19 of the model, so P = 24 stays
within max/mean 1.25. The head is not tied to the embedding; with 256 bytes that costs only 4% of `tiny`.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

VOCABULARY = 256
ROPE_BASE = 10_000.0


@dataclass(frozen=True, kw_only=True)
class ModelConfig:
    """Shape of a model. Checked on creation."""

    layers: int
    """Transformer blocks."""
    width: int
    """Values per position between blocks; a multiple of `heads`."""
    heads: int
    """Attention heads; width / heads must be even, for rotary positions."""
    hidden: int
    """Inner width of the SwiGLU layer."""
    context: int
    """Largest number of positions."""
    vocabulary: int = VOCABULARY
    """Number of byte values."""

    def __post_init__(self) -> None:
        for field in ("layers", "width", "heads", "hidden", "context", "vocabulary"):
            if getattr(self, field) < 1:
                raise ValueError(f"{field}={getattr(self, field)} must be at least 1")
        if self.width % (2 * self.heads):
            raise ValueError(f"width={self.width} must be a multiple of 2*heads={2 * self.heads}")


MODELS = {
    "micro": ModelConfig(layers=2, width=32, heads=2, hidden=88, context=256),
    "mini": ModelConfig(layers=2, width=64, heads=2, hidden=168, context=256),
    "tiny": ModelConfig(layers=4, width=128, heads=4, hidden=336, context=256),
    "wide": ModelConfig(layers=2, width=256, heads=4, hidden=680, context=256),
    "small": ModelConfig(layers=6, width=384, heads=6, hidden=1024, context=512),
}


def rotate(x_BNTD: Tensor) -> Tensor:
    """Apply rotary positions (arXiv 2104.09864) in the halves convention: rotate pair (i, i + D/2) by
    position * base^(-2i/D)."""
    _, _, length, size = x_BNTD.shape
    frequency = ROPE_BASE ** (-torch.arange(0, size, 2, device=x_BNTD.device, dtype=torch.float32) / size)
    angle_TE = torch.arange(length, device=x_BNTD.device, dtype=torch.float32)[:, None] * frequency
    cos = angle_TE.cos().to(x_BNTD.dtype)
    sin = angle_TE.sin().to(x_BNTD.dtype)
    left, right = x_BNTD.chunk(2, dim=-1)
    return torch.cat([left * cos - right * sin, right * cos + left * sin], dim=-1)


class Attention(nn.Module):
    """Causal self-attention with RMS-normalized queries and keys."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.heads = config.heads
        self.query = nn.Linear(config.width, config.width, bias=False)
        self.key = nn.Linear(config.width, config.width, bias=False)
        self.value = nn.Linear(config.width, config.width, bias=False)
        self.out = nn.Linear(config.width, config.width, bias=False)

    def forward(self, x_BTC: Tensor) -> Tensor:
        """[B, T, C] -> [B, T, C]."""
        query, key, value = (
            layer(x_BTC).unflatten(-1, (self.heads, -1)).transpose(1, 2) for layer in (self.query, self.key, self.value)
        )
        size = (query.shape[-1],)
        query = rotate(F.rms_norm(query, size))
        key = rotate(F.rms_norm(key, size))
        mixed_BNTD = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        return self.out(mixed_BNTD.transpose(1, 2).flatten(2))


class SwiGLU(nn.Module):
    """down(silu(gate(x)) * up(x)) (arXiv 2002.05202)."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.gate = nn.Linear(config.width, config.hidden, bias=False)
        self.up = nn.Linear(config.width, config.hidden, bias=False)
        self.down = nn.Linear(config.hidden, config.width, bias=False)

    def forward(self, x_BTC: Tensor) -> Tensor:
        """[B, T, C] -> [B, T, C]."""
        return self.down(F.silu(self.gate(x_BTC)) * self.up(x_BTC))


class Block(nn.Module):
    """Pre-norm residual block."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.attention_norm = nn.RMSNorm(config.width)
        self.attention = Attention(config)
        self.mlp_norm = nn.RMSNorm(config.width)
        self.mlp = SwiGLU(config)

    def forward(self, x_BTC: Tensor) -> Tensor:
        """[B, T, C] -> [B, T, C]."""
        x_BTC = x_BTC + self.attention(self.attention_norm(x_BTC))
        return x_BTC + self.mlp(self.mlp_norm(x_BTC))


class ByteModel(nn.Module):
    """Predicts logits of the next byte."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.config = config
        self.embed = nn.Embedding(config.vocabulary, config.width)
        self.blocks = nn.ModuleList(Block(config) for _ in range(config.layers))
        self.norm = nn.RMSNorm(config.width)
        self.lm_head = nn.Linear(config.width, config.vocabulary, bias=False)
        self.apply(initialize_layer)
        for block in self.blocks:
            # Each block starts as the identity.
            nn.init.zeros_(block.attention.out.weight)
            nn.init.zeros_(block.mlp.down.weight)
        nn.init.normal_(self.lm_head.weight, std=0.02)

    def forward(self, tokens_BT: Tensor) -> Tensor:
        """Map int64 [B, T], T <= context, to logits [B, T, V]."""
        if tokens_BT.shape[1] > self.config.context:
            raise ValueError(f"length={tokens_BT.shape[1]} must be at most the model's context={self.config.context}")
        x_BTC = F.rms_norm(self.embed(tokens_BT), (self.config.width,))
        for block in self.blocks:
            x_BTC = block(x_BTC)
        return self.lm_head(self.norm(x_BTC))


def initialize_layer(module: nn.Module) -> None:
    """Initialize the weights of one layer."""
    if isinstance(module, nn.Linear):
        nn.init.normal_(module.weight, std=module.in_features**-0.5)
    elif isinstance(module, nn.Embedding):
        nn.init.normal_(module.weight, std=0.5)


def build_model(name: str, seed: int) -> ByteModel:
    """Build a model by name, fp32 on the CPU. The seed determines its weights; the global random state is unchanged."""
    if name not in MODELS:
        raise ValueError(f"model={name!r} is unknown; use one of {', '.join(MODELS)}")
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return ByteModel(MODELS[name])
