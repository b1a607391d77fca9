"""Training recipes for trials: a model, its data and its optimizer."""

from __future__ import annotations

import copy
import functools
import gzip
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.errors import ConfigError, DataError
from benchmarks.recipe import data, evaluate
from benchmarks.recipe.model import build_model
from benchmarks.recipe.muon import ADAMW_SHARE
from benchmarks.recipe.schedule import rate_factor
from benchmarks.recipe.training import CLIP, PRESETS, WARMUP, WEIGHT_DECAY, make_optimizer, set_rate, train_step

EVAL_BYTES = 65_536
EVAL_ROWS = 32
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")

Batch = tuple[Tensor, Tensor]
"""(inputs, targets). Each target is one token."""


class Task(ABC):
    """A recipe. Its rows are numbered, and divided between two sites for trials with private data."""

    rows: int
    """Rows in one batch of the strongest machine."""
    row_tokens = 1
    clip = float("inf")
    """Largest gradient norm."""

    @abstractmethod
    def build(self, seed: int) -> nn.Module:
        """Return the model, which maps inputs to logits. The seed determines its weights."""

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        """Return the inner optimizer for a peak learning rate."""
        return make_optimizer(model, lr=lr, weight_decay=WEIGHT_DECAY)

    def schedule(self, optimizer: torch.optim.Optimizer, lr: float, progress: float) -> None:
        """Set the hyperparameters for this progress from 0 to 1, given the peak learning rate."""
        set_rate(optimizer, lr * rate_factor(progress, warmup=WARMUP))

    def step(self, model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> float:
        """Train on one batch, and return its loss."""
        return train_step(model, optimizer, *batch, clip=self.clip, who="a trial")

    @abstractmethod
    def row_ids(self, site: int | None) -> Any:
        """Return the training rows of site 0 or 1, or all of them, as a range or an array."""

    @abstractmethod
    def batch(self, row_ids: np.ndarray) -> Batch:
        """Return these training rows."""

    @abstractmethod
    def loss(self, model: nn.Module) -> float:
        """Return the held-out loss in nats."""

    def accuracies(self, model: nn.Module) -> list[float]:
        """Return the held-out accuracy on each site's classes, if the task has classes."""
        return []

    def other_loss(self, model: nn.Module) -> float | None:
        """Return the held-out loss on the second site's data, if that is of another kind."""
        return None


class Text(Task):
    """A GPT on bytes."""

    clip = CLIP

    def __init__(self, model: str, corpus: data.Corpus, inner: str = "adamw") -> None:
        if model not in PRESETS:
            raise ConfigError(f"model={model!r} is unknown; use one of {', '.join(PRESETS)}")
        self._model = model
        self._corpus = corpus
        self._inner = inner
        self.rows = PRESETS[model].batch
        self.row_tokens = PRESETS[model].length

    def build(self, seed: int) -> nn.Module:
        return build_model(self._model, seed)

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return make_optimizer(model, lr=lr, weight_decay=WEIGHT_DECAY, inner=self._inner, muon_lr=lr / ADAMW_SHARE)

    def row_ids(self, site: int | None) -> range:
        return range(len(self._corpus.train) - self.row_tokens)

    def batch(self, row_ids: np.ndarray) -> Batch:
        return data.windows(self._corpus.train, row_ids, self.row_tokens)

    def loss(self, model: nn.Module) -> float:
        batches = EVAL_BYTES // (EVAL_ROWS * self.row_tokens)
        return evaluate.evaluate(model, self._corpus, batches=batches, batch=EVAL_ROWS, length=self.row_tokens)


class Classification(Task):
    """Labeled rows in memory. Each site has half of the classes."""

    def __init__(self, train: Batch, heldout: Batch) -> None:
        self._train = train
        self._heldout = heldout
        self.classes = int(train[1].max()) + 1

    def _site_of(self, labels: Tensor) -> Tensor:
        return 2 * labels // self.classes

    def row_ids(self, site: int | None) -> Any:
        labels = self._train[1]
        return range(len(labels)) if site is None else np.flatnonzero(self._site_of(labels) == site)

    def batch(self, row_ids: np.ndarray) -> Batch:
        return self._train[0][row_ids], self._train[1][row_ids]

    def _logits(self, model: nn.Module) -> Tensor:
        with torch.no_grad():
            logits = torch.cat([model.eval()(inputs) for inputs in self._heldout[0].split(250)])
        model.train()
        return logits

    def loss(self, model: nn.Module) -> float:
        return float(F.cross_entropy(self._logits(model), self._heldout[1]))

    def accuracies(self, model: nn.Module) -> list[float]:
        labels = self._heldout[1]
        correct = (self._logits(model).argmax(1) == labels).float()
        return [float(correct[self._site_of(labels) == site].mean()) for site in (0, 1)]


class Images(Classification):
    """A CNN with BatchNorm and SGD on Fashion-MNIST, at half the resolution."""

    rows = 32

    def __init__(self) -> None:
        if not FASHION_MNIST.is_dir():
            raise DataError(f"{FASHION_MNIST} is missing; install the Debian package dataset-fashion-mnist")
        super().__init__(_images("train"), _images("t10k"))

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        layers: list[nn.Module] = []
        for before, after, stride in ((1, 16, 2), (16, 32, 2), (32, 32, 1)):
            layers += [nn.Conv2d(before, after, 3, stride, 1, bias=False), nn.BatchNorm2d(after), nn.ReLU()]
        return nn.Sequential(*layers, nn.Flatten(), nn.Linear(512, self.classes))

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr, momentum=0.9, weight_decay=5e-4)


def _images(split: str) -> Batch:
    def read(name: str, header_bytes: int) -> Tensor:
        content = gzip.decompress((FASHION_MNIST / f"{split}-{name}-ubyte.gz").read_bytes())
        return torch.tensor(np.frombuffer(content, np.uint8, offset=header_bytes))

    return F.avg_pool2d(read("images-idx3", 16).view(-1, 1, 28, 28) / 128 - 1, 2), read("labels-idx1", 8).long()


class Languages(Task):
    """Teaches a tiny pretrained Llama two languages without a common word. Each site has one; the second is "other".

    Every word has two possible successors, so the best loss is ln 2.
    """

    rows = 8
    row_tokens = 15
    clip = CLIP
    WORDS = 30
    SITE_ROWS = 3200
    HELDOUT_ROWS = 256

    def __init__(self) -> None:
        self._random = torch.Generator().manual_seed(0)
        self._train, self._heldout = (
            torch.cat([self._text(rows, self.WORDS, shift=7), self.WORDS + self._text(rows, self.WORDS, shift=13)])
            for rows in (self.SITE_ROWS, self.HELDOUT_ROWS)
        )
        self._earlier = self._text(1600, 2 * self.WORDS, shift=1)
        self._pretrained = functools.cache(self._pretrain)

    def _text(self, rows: int, words: int, shift: int) -> Tensor:
        columns = [torch.randint(words, (rows,), generator=self._random)]
        for choice in torch.randint(2, (self.row_tokens, rows), generator=self._random):
            columns.append((7 * columns[-1] + shift + words // 3 * choice) % words)
        return torch.stack(columns, 1)

    def _pretrain(self, seed: int) -> nn.Module:
        from transformers import LlamaConfig, LlamaForCausalLM

        torch.manual_seed(seed)
        sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
        model = LlamaForCausalLM(LlamaConfig(vocab_size=2 * self.WORDS, use_cache=False, **sizes))
        model.register_forward_hook(lambda module, inputs, output: output.logits)
        optimizer = self.optimizer(model, 3e-3)
        for ids in self._earlier.split(16):
            train_step(model, optimizer, ids[:, :-1], ids[:, 1:].contiguous(), clip=self.clip, who="pretraining")
        return model

    def build(self, seed: int) -> nn.Module:
        return copy.deepcopy(self._pretrained(seed))

    def row_ids(self, site: int | None) -> range:
        return range(len(self._train)) if site is None else range(site * self.SITE_ROWS, (site + 1) * self.SITE_ROWS)

    def batch(self, row_ids: np.ndarray) -> Batch:
        return self._train[row_ids, :-1], self._train[row_ids, 1:]

    def _loss(self, model: nn.Module, site: int) -> float:
        ids = self._heldout.chunk(2)[site]
        with torch.no_grad():
            return float(F.cross_entropy(model(ids[:, :-1]).transpose(1, 2), ids[:, 1:]))

    def loss(self, model: nn.Module) -> float:
        return self._loss(model, 0)

    def other_loss(self, model: nn.Module) -> float:
        return round(self._loss(model, 1), 5)
