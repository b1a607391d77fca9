"""A transformer that predicts the next byte of text.

Dimensions in names: B batch, T time, C channels, N heads, H channels of a head, V byte values.
"""

import math
from pathlib import Path

import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor, nn

MODELS = {"mini": (2, 64), "tiny": (4, 128), "small": (8, 384)}
"""(layers, channels): 0.1, 0.9 and 14 million parameters."""
HEAD_CHANNELS = 32


def rotate(x_BNTH: Tensor) -> Tensor:
    """Encode positions by rotating pairs of channels (arXiv 2104.09864)."""
    _, _, length, channels = x_BNTH.shape
    frequency = torch.exp(torch.arange(0, channels, 2, device=x_BNTH.device) * (-math.log(10_000) / channels))
    angle_TH = torch.arange(length, device=x_BNTH.device)[:, None] * frequency
    cos = angle_TH.cos().to(x_BNTH.dtype)
    sin = angle_TH.sin().to(x_BNTH.dtype)
    left, right = x_BNTH.chunk(2, dim=-1)
    return torch.cat([left * cos - right * sin, right * cos + left * sin], dim=-1)


class Block(nn.Module):
    """Attention, then an MLP. Each adds its output to its input."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.query = nn.Linear(channels, channels, bias=False)
        self.key = nn.Linear(channels, channels, bias=False)
        self.value = nn.Linear(channels, channels, bias=False)
        self.mix = nn.Linear(channels, channels, bias=False)
        self.up = nn.Linear(channels, 4 * channels, bias=False)
        self.down = nn.Linear(4 * channels, channels, bias=False)
        nn.init.zeros_(self.mix.weight)  # a new block changes nothing, so deep models start well
        nn.init.zeros_(self.down.weight)

    def attention(self, x_BTC: Tensor) -> Tensor:
        """Let each position read from itself and earlier ones."""
        query, key, value = (
            layer(x_BTC).unflatten(-1, (-1, HEAD_CHANNELS)).transpose(1, 2) for layer in (self.query, self.key, self.value)
        )
        query = rotate(norm(query))
        key = rotate(norm(key))
        y_BNTH = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        return self.mix(y_BNTH.transpose(1, 2).flatten(2))

    def forward(self, x_BTC: Tensor) -> Tensor:
        x_BTC = x_BTC + self.attention(norm(x_BTC))
        return x_BTC + self.down(F.relu(self.up(norm(x_BTC))).square())


class LanguageModel(nn.Module):
    """Maps bytes, int64 [B, T], to logits of the byte that follows each, [B, T, V]."""

    def __init__(self, layers: int, channels: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, channels)
        self.blocks = nn.ModuleList(Block(channels) for _ in range(layers))
        self.lm_head = nn.Linear(channels, 256, bias=False)
        nn.init.zeros_(self.lm_head.weight)

    def forward(self, text_BT: Tensor) -> Tensor:
        x_BTC = norm(self.embed(text_BT))
        for block in self.blocks:
            x_BTC = block(x_BTC)
        return self.lm_head(norm(x_BTC))


def norm(x: Tensor) -> Tensor:
    """Scale the last dimension to a root mean square of 1."""
    return F.rms_norm(x, x.shape[-1:])


def load_model(file: Path) -> LanguageModel:
    """Build the model whose tensors are in this safetensors file."""
    tensors = load_file(file)
    layers = sum(name.endswith(".query.weight") for name in tensors)
    model = LanguageModel(layers, tensors["embed.weight"].shape[1])
    model.load_state_dict(tensors)
    return model
