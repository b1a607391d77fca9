"""The GPT of the pretraining recipe. It imports nothing of Atoll, so that torchft's older Python can train it too.

Shapes: B batch, T positions, C width, N heads, D head width.
"""

from math import sqrt

import torch.nn.functional as F
from torch import Tensor, nn

CONTEXT = 32
HEAD_WIDTH = 32
LAYERS = 2


def _normalized(x: Tensor) -> Tensor:
    return F.layer_norm(x, x.shape[-1:])


def heads(qkv: Tensor) -> Tensor:
    """Split [B, T, 3 C] into queries, keys and values [3, B, N, T, D]."""
    return qkv.unflatten(-1, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)


def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Return the causal attention of [B, N, T, D] as [B, T, C]."""
    return F.scaled_dot_product_attention(query, key, value, is_causal=True).transpose(1, 2).flatten(2)


def initialize(model: nn.Module, width: int) -> None:
    for weight in model.parameters():
        if weight.dim() == 2:
            nn.init.normal_(weight, std=0.4 / sqrt(width))


class Block(nn.Module):
    """Causal attention and an MLP."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x_BTC: Tensor) -> Tensor:
        x_BTC = x_BTC + self.out(attend(*heads(self.qkv(_normalized(x_BTC)))))
        return x_BTC + self.down(F.relu(self.up(_normalized(x_BTC))))


class Gpt(nn.Module):
    """Maps tokens [B, T] to logits [B, T, vocabulary]."""

    def __init__(self, width: int, vocabulary: int) -> None:
        super().__init__()
        self.words = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(CONTEXT, width)
        self.lm_head = nn.Linear(width, vocabulary, bias=False)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(LAYERS)))
        initialize(self, width)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.lm_head(_normalized(self.blocks(self.words(tokens) + self.positions.weight)))
