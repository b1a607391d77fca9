"""Fine-tunings of a small GPT that has read Python sources: on an English dictionary, and with DPO."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.recipe import data
from benchmarks.speedup.pretraining_task import dictionary_text
from benchmarks.speedup.tasks import Batch, Text
from benchmarks.speedup.trial import Machine, Reader, Trainee, Trial

PROSE_PIECES = 1000
PIECE_BYTES = 1100
MODEL = "mini"
LENGTH = 32
BETA = 0.1
PRETRAINING = Trial(machines=(Machine(),), steps=3000, lr=4e-3)


def _prose() -> data.Corpus:
    """Return about a megabyte of random pieces of the dictionary."""
    text = np.frombuffer(dictionary_text().encode(), np.uint8)
    pieces = text[: len(text) - len(text) % PIECE_BYTES].reshape(-1, PIECE_BYTES)
    chosen = np.random.default_rng(0).choice(pieces, PROSE_PIECES, replace=False).flatten()
    train, heldout = np.split(chosen, [len(chosen) * 9 // 10])
    return data.Corpus(name="prose", train=train, heldout=heldout)


def _pretrained(folder: Path) -> dict[str, Tensor]:
    """Return the weights, which are trained at the first call."""
    if not (path := folder / "pretrained.pt").exists():
        task = Text(MODEL, data.load_corpus("stdlib"))
        trainee = Trainee(PRETRAINING, task)
        reader = Reader(PRETRAINING, task, 0)
        for step in range(PRETRAINING.steps):
            trainee.train(step / PRETRAINING.steps, reader.draw(16))
        torch.save(trainee.model.state_dict(), path)
    return dict(torch.load(path))


class Prose(Text):
    """Fine-tunes all weights. folder: keeps the pretrained weights."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        super().__init__(MODEL, _prose())
        self.row_tokens = LENGTH
        self._weights = _pretrained(folder)

    def build(self, seed: int) -> nn.Module:
        model = super().build(seed)
        model.load_state_dict(self._weights)
        return model

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr, weight_decay=0, fused=True)


def _with_lora(model: nn.Module, seed: int) -> nn.Module:
    from peft import LoraConfig, inject_adapter_in_model

    torch.manual_seed(seed)
    lora = LoraConfig(r=8, lora_alpha=16, target_modules=["query", "key", "value", "out", "gate", "up", "down"])
    return inject_adapter_in_model(lora, model)


def _log_likelihoods(model: nn.Module, pairs_B2T: Tensor) -> Tensor:
    rows = pairs_B2T.long().flatten(0, 1)
    return -F.cross_entropy(model(rows[:, :-1]).transpose(1, 2), rows[:, 1:], reduction="none").sum(1).view(-1, 2)


class _Rewards(nn.Module):
    """Maps pairs to their implicit rewards, whose cross entropy is DPO's loss."""

    def __init__(self, policy: nn.Module) -> None:
        super().__init__()
        self.policy = policy

    def forward(self, pairs_B2T: Tensor) -> Tensor:
        """The last column holds the reference model's log-likelihood."""
        return BETA * (_log_likelihoods(self.policy, pairs_B2T[..., :-1]) - pairs_B2T[..., -1])


class Preferences(Prose):
    """DPO with LoRA, which prefers real prose to prose with two pieces exchanged."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.rows = 4
        self.row_tokens = 1
        self._train = self._pairs(self._corpus.train, 8000)
        self._heldout = self._pairs(self._corpus.heldout, 1000)

    @torch.no_grad()
    def _pairs(self, text: np.ndarray, count: int) -> Tensor:
        good, _ = data.windows(text, np.random.default_rng(0).integers(0, len(text) - LENGTH - 2, count), LENGTH + 1)
        pairs = torch.stack([good, torch.cat([good[:, :16], good[:, 24:], good[:, 16:24]], 1)], 1)
        base = super().build(0)
        reference = torch.cat([_log_likelihoods(base, part) for part in pairs.split(100)])
        return torch.cat([pairs, reference[..., None]], 2)

    def build(self, seed: int) -> nn.Module:
        return _Rewards(_with_lora(super().build(seed), seed))

    def row_ids(self, site: int | None) -> range:
        return range(len(self._train))

    def batch(self, row_ids: np.ndarray) -> Batch:
        return self._train[row_ids], torch.zeros(len(row_ids), dtype=torch.int64)

    @torch.no_grad()
    def loss(self, model: nn.Module) -> float:
        return float(-torch.cat([model(part) for part in self._heldout.split(100)]).log_softmax(1)[:, 0].mean())
