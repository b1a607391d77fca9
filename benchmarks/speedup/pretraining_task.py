"""The pretraining recipes: a small GPT or Llama on an English dictionary, which is so large that few samples repeat.

Shapes: B batch, T positions, C width, N heads, D head width.
"""

from __future__ import annotations

import gzip
import re
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.errors import DataError
from benchmarks.recipe.training import CLIP, WEIGHT_DECAY, make_optimizer
from benchmarks.speedup.gpt import CONTEXT, HEAD_WIDTH, LAYERS, Gpt, attend, heads, initialize
from benchmarks.speedup.tasks import Batch, Task

DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
HELD_OUT_ROWS = 4096
PIECE_CHARACTERS = 5000
MUON_LR_RATIO = 2.5
"""Muon's learning rate, relative to that of AdamW for the embeddings and the head."""
RMS_EPS = 1e-6
ROPE_BASE = 1000
ANGLES = torch.arange(CONTEXT)[:, None] * ROPE_BASE ** (-torch.arange(0, HEAD_WIDTH, 2) / HEAD_WIDTH)
COS = ANGLES.cos()
SIN = ANGLES.sin()


def dictionary_text() -> str:
    """Return the dictionary without its layout. Raises DataError if it is not installed."""
    if not DICTIONARY.exists():
        raise DataError(f"{DICTIONARY} is missing; install the Debian package dict-gcide")
    text = gzip.decompress(DICTIONARY.read_bytes()).decode(errors="ignore")
    return re.sub(r"\s+", " ", text.replace("[1913 Webster]", ""))


def _tokens(folder: Path, vocabulary: int) -> np.ndarray:
    """Return the whole dictionary as BPE tokens, which are cached in `folder`."""
    if not (path := folder / f"gcide-{vocabulary}.npy").exists():
        from tokenizers import ByteLevelBPETokenizer

        text = dictionary_text()
        pieces = [text[start : start + PIECE_CHARACTERS] for start in range(0, len(text), PIECE_CHARACTERS)]
        tokenizer = ByteLevelBPETokenizer()
        tokenizer.train_from_iterator(pieces[::10], vocab_size=vocabulary, show_progress=False)
        folder.mkdir(parents=True, exist_ok=True)
        np.save(path, np.concatenate([np.array(tokenizer.encode(piece).ids, np.int16) for piece in pieces]))
    return np.asarray(np.load(path))


def rotated(x_BNTD: Tensor) -> Tensor:
    left, right = x_BNTD.chunk(2, -1)
    return torch.cat([left * COS - right * SIN, left * SIN + right * COS], -1)


class LlamaBlock(nn.Module):
    """Causal attention with rotary positions, and SwiGLU. Both follow an RMSNorm with gains."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm = nn.RMSNorm(width, RMS_EPS)
        self.mlp_norm = nn.RMSNorm(width, RMS_EPS)
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.gate = nn.Linear(width, 3 * width, bias=False)
        self.up = nn.Linear(width, 3 * width, bias=False)
        self.down = nn.Linear(3 * width, width, bias=False)

    def forward(self, x_BTC: Tensor) -> Tensor:
        query, key, value = heads(self.qkv(self.attention_norm(x_BTC)))
        x_BTC = x_BTC + self.out(attend(rotated(query), rotated(key), value))
        normalized_BTC = self.mlp_norm(x_BTC)
        return x_BTC + self.down(F.silu(self.gate(normalized_BTC)) * self.up(normalized_BTC))


class Llama(nn.Module):
    """Maps tokens [B, T] to logits [B, T, vocabulary]. Compiling it halves the time of a trial, and needs g++."""

    def __init__(self, width: int, vocabulary: int) -> None:
        super().__init__()
        self.words = nn.Embedding(vocabulary, width)
        self.lm_head = nn.Linear(width, vocabulary, bias=False)
        self.blocks = nn.Sequential(*(LlamaBlock(width) for _ in range(LAYERS)))
        self.norm = nn.RMSNorm(width, RMS_EPS)
        initialize(self, width)
        self.compile(dynamic=False)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.lm_head(self.norm(self.blocks(self.words(tokens))))


class Pretraining(Task):
    """rows: the total batch, which the learners divide."""

    row_tokens = CONTEXT
    clip = CLIP

    def __init__(
        self,
        folder: Path,
        *,
        model: Callable[[int, int], nn.Module] = Gpt,
        width: int = 64,
        rows: int = 64,
        vocabulary: int = 512,
        inner: str = "adamw",
        decay: float = WEIGHT_DECAY,
    ) -> None:
        self._model = model
        self._decay = decay
        self.rows = rows
        self._width = width
        self._vocabulary = vocabulary
        self._inner = inner
        tokens = _tokens(folder, vocabulary)
        windows = tokens[: len(tokens) - len(tokens) % (CONTEXT + 1)].reshape(-1, CONTEXT + 1)
        shuffled = torch.tensor(np.random.default_rng(0).permutation(windows))
        self._heldout = shuffled[:HELD_OUT_ROWS]
        self._train = shuffled[HELD_OUT_ROWS:]

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return self._model(self._width, self._vocabulary)

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return make_optimizer(model, lr=lr, weight_decay=self._decay, inner=self._inner, muon_lr=MUON_LR_RATIO * lr)

    def row_ids(self, site: int | None) -> range:
        return range(len(self._train))

    def batch(self, row_ids: np.ndarray) -> Batch:
        rows = self._train[row_ids].long()
        return rows[:, :-1], rows[:, 1:]

    def loss(self, model: nn.Module) -> float:
        with torch.no_grad():
            batches = self._heldout.long().split(16)
            return fmean(float(F.cross_entropy(model(x[:, :-1]).flatten(0, 1), x[:, 1:].flatten())) for x in batches)
