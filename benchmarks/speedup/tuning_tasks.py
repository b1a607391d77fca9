"""Fine-tunings of a small GPT that has read Python sources: on Shakespeare's plays, with DPO, and with GRPO."""

from __future__ import annotations

import urllib.request
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.errors import DataError
from benchmarks.recipe import data
from benchmarks.speedup.tasks import Batch, Text
from benchmarks.speedup.trial import Machine, Reader, Trainee, Trial

PROSE = "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt"
MODEL = "mini"
LENGTH = 32
BETA = 0.1
PRETRAINING = Trial(machines=(Machine(),), steps=3000, lr=4e-3)


def _prose(folder: Path) -> data.Corpus:
    if not (path := folder / "prose.txt").exists():
        try:
            urllib.request.urlretrieve(PROSE, path)
        except OSError as error:
            raise DataError(f"{PROSE} cannot be downloaded ({error}); save it as {path}") from error
    train, heldout = np.split(np.fromfile(path, np.uint8), [path.stat().st_size * 9 // 10])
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
    """Fine-tunes all weights. folder: keeps the text and the pretrained weights."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        super().__init__(MODEL, _prose(folder))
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

    @torch.no_grad()  # type: ignore[untyped-decorator]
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

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def loss(self, model: nn.Module) -> float:
        return float(-torch.cat([model(part) for part in self._heldout.split(100)]).log_softmax(1)[:, 0].mean())


class Guesses(Prose):
    """GRPO with answers of one token, which are rewarded if they continue the text correctly.

    The loss is the expected percentage of wrong answers. It is exact, so that even the effect of a rate of 1e-6 shows.
    """

    GROUP = 8

    def __init__(self, folder: Path, *, lora: bool) -> None:
        super().__init__(folder)
        self.rows = 4
        self._lora = lora

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        model = super().build(seed).bfloat16().float()  # Published checkpoints are rounded to bf16.
        return _with_lora(model, seed) if self._lora else model

    def step(self, model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> float:
        policy_NV = model(batch[0]).flatten(0, 1).log_softmax(1)
        targets_N1 = batch[1].reshape(-1, 1)
        answers_NG = policy_NV.exp().multinomial(self.GROUP, replacement=True)
        rewards_NG = (answers_NG == targets_N1).float()
        deviation_N1, mean_N1 = torch.std_mean(rewards_NG, 1, keepdim=True)
        optimizer.zero_grad()
        loss_NG = policy_NV.gather(1, answers_NG) * (mean_N1 - rewards_NG) / (deviation_N1 + 1e-4)
        loss_NG.mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), self.clip)
        optimizer.step()
        return _wrong_percent(policy_NV.detach(), targets_N1)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def loss(self, model: nn.Module) -> float:
        inputs, targets = data.windows(self._corpus.heldout, LENGTH * np.arange(512), LENGTH)
        return _wrong_percent(model(inputs).flatten(0, 1), targets)


def _wrong_percent(logits_NV: Tensor, targets: Tensor) -> float:
    return 100 * (1 - float(logits_NV.softmax(1).gather(1, targets.reshape(-1, 1)).mean()))
