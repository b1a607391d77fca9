"""Training recipes for trials: a model, its data and its optimizer."""

from __future__ import annotations

import copy
import csv
import functools
import gzip
import re
import runpy
import urllib.request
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

EXAMPLE = Path(__file__).parents[2] / "examples" / "language_model"
EVAL_BYTES = 65_536
EVAL_ROWS = 32
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
BANKING77 = "https://raw.githubusercontent.com/PolyAI-LDN/task-specific-datasets/master/banking_data/{}.csv"
"""Casanueva et al. 2020, CC BY 4.0."""
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
DECODER = "distilbert/distilgpt2"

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
        """Return the loss on data of another kind, which shows how much a pretrained model forgets."""
        return None


class Text(Task):
    """A GPT on bytes. The two sites have the first and the second half of the text."""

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
        count = len(self._corpus.train) - self.row_tokens
        return range(count) if site is None else range(site * count // 2, (site + 1) * count // 2)

    def batch(self, row_ids: np.ndarray) -> Batch:
        return data.windows(self._corpus.train, row_ids, self.row_tokens)

    def loss(self, model: nn.Module) -> float:
        batches = EVAL_BYTES // (EVAL_ROWS * self.row_tokens)
        return evaluate.evaluate(model, self._corpus, batches=batches, batch=EVAL_ROWS, length=self.row_tokens)


class GpuText(Text):
    """A GPT on a GPU. The syncer's merges stay on the CPU, as in a real run."""

    device = torch.device("cuda")

    def __init__(self, model: str, corpus: data.Corpus, rows: int) -> None:
        if not torch.cuda.is_available():
            raise ConfigError("torch finds no GPU; use --recipes gpt to train a smaller model on the CPU")
        super().__init__(model, corpus)
        self.rows = rows

    def build(self, seed: int) -> nn.Module:
        return super().build(seed).to(self.device)

    def batch(self, row_ids: np.ndarray) -> Batch:
        inputs, targets = super().batch(row_ids)
        return inputs.to(self.device), targets.to(self.device)


class Example(Text):
    """The model and the Muon optimizer of examples/language_model, at half the width."""

    clip = Task.clip

    def __init__(self, corpus: data.Corpus) -> None:
        super().__init__("micro", corpus)
        self._model_type = runpy.run_path(str(EXAMPLE / "model.py"))["LanguageModel"]
        self._optimizer_type = runpy.run_path(str(EXAMPLE / "optimizer.py"))["MuonAdamW"]

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return self._model_type(layers=2, channels=32)

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return self._optimizer_type(model, lr)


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


class Intents(Classification):
    """Fine-tunes the first two layers of a pretrained encoder on Banking77, fully or with LoRA.

    folder: holds banking77-train.csv and banking77-test.csv. Missing files are downloaded into it.
    """

    rows = 8
    clip = CLIP

    def __init__(self, folder: Path, *, lora: bool) -> None:
        (train, train_labels) = _intents(folder, "train")
        (test, test_labels) = _intents(folder, "test")
        # Embeddings of words that never occur would take most of the optimizer's time.
        self._words, ids = torch.cat([train, test]).unique(return_inverse=True)
        self._lora = lora
        super().__init__((ids[: len(train)], train_labels), (ids[len(train) :: 2], test_labels[::2]))

    def build(self, seed: int) -> nn.Module:
        from transformers import AutoModel

        torch.manual_seed(seed)
        encoder = AutoModel.from_pretrained(ENCODER)
        encoder.encoder.layer = encoder.encoder.layer[:2]
        encoder.pooler = None
        words = encoder.get_input_embeddings().weight[self._words].detach()
        encoder.set_input_embeddings(nn.Embedding.from_pretrained(words, freeze=False))
        if self._lora:
            from peft import LoraConfig, inject_adapter_in_model

            inject_adapter_in_model(LoraConfig(r=8, lora_alpha=16, target_modules=["query", "value"]), encoder)
        return _Pooled(encoder, self.classes).train()


class _Pooled(nn.Module):
    """Classifies the mean of an encoder's outputs. Token 0 is padding."""

    def __init__(self, encoder: nn.Module, classes: int) -> None:
        super().__init__()
        self.encoder = encoder
        self.classifier = nn.Linear(encoder.config.hidden_size, classes)

    def forward(self, ids_BT: Tensor) -> Tensor:
        mask_BT = ids_BT > 0
        hidden_BTC = self.encoder(ids_BT, attention_mask=mask_BT).last_hidden_state
        return self.classifier((hidden_BTC * mask_BT[..., None]).sum(1) / mask_BT.sum(1, keepdim=True))


class PretrainedText(Task):
    """Fine-tunes all of distilgpt2 on Python sources. Its other data are the questions of Banking77 in `folder`."""

    rows = 4
    row_tokens = 32
    clip = CLIP
    TRAIN_BYTES = 400_000
    HELDOUT_BYTES = 20_000
    PIECE_BYTES = 500

    def __init__(self, corpus: data.Corpus, folder: Path) -> None:
        from transformers import AutoTokenizer

        questions = np.frombuffer(" ".join(_banking77(folder, "test")[0]).encode(), np.uint8)
        texts = [self._sample(corpus.train, self.TRAIN_BYTES)]
        texts += [self._sample(text, self.HELDOUT_BYTES) for text in (corpus.heldout, questions)]
        ids = AutoTokenizer.from_pretrained(DECODER)(texts, verbose=False).input_ids
        # Words that never occur would take half of the time.
        self._words, renumbered = np.unique(np.concatenate(ids), return_inverse=True)
        self._train, self._heldout, self._other = np.split(renumbered, np.cumsum([len(part) for part in ids[:2]]))

    def _sample(self, text: np.ndarray, size_bytes: int) -> str:
        """Return evenly spaced pieces of a text, without indentation, for which GPT-2 has no tokens."""
        starts = np.linspace(0, len(text) - self.PIECE_BYTES, size_bytes // self.PIECE_BYTES).astype(int)
        pieces = b"\n".join(text[start : start + self.PIECE_BYTES].tobytes() for start in starts)
        return re.sub(" +", " ", pieces.decode(errors="ignore"))

    def build(self, seed: int) -> nn.Module:
        from transformers import AutoModel

        torch.manual_seed(seed)
        decoder = AutoModel.from_pretrained(DECODER)
        words = decoder.get_input_embeddings().weight[self._words].detach()
        decoder.set_input_embeddings(nn.Embedding.from_pretrained(words, freeze=False))
        return _Tied(decoder).train()

    def row_ids(self, site: int | None) -> range:
        return range(len(self._train) - self.row_tokens)

    def batch(self, row_ids: np.ndarray) -> Batch:
        return data.windows(self._train, row_ids, self.row_tokens)

    def _loss(self, model: nn.Module, ids: np.ndarray) -> float:
        corpus = data.Corpus(name=DECODER, train=self._train, heldout=ids)
        batches = len(ids) // (EVAL_ROWS * self.row_tokens)
        return evaluate.evaluate(model, corpus, batches=batches, batch=EVAL_ROWS, length=self.row_tokens)

    def loss(self, model: nn.Module) -> float:
        return self._loss(model, self._heldout)

    def other_loss(self, model: nn.Module) -> float:
        return round(self._loss(model, self._other), 5)


class _Tied(nn.Module):
    """A decoder whose embedding is also its output layer."""

    def __init__(self, decoder: nn.Module) -> None:
        super().__init__()
        self.decoder = decoder

    def forward(self, ids_BT: Tensor) -> Tensor:
        hidden_BTC = self.decoder(ids_BT, use_cache=False).last_hidden_state
        return F.linear(hidden_BTC, self.decoder.get_input_embeddings().weight)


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


def _banking77(folder: Path, split: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return texts and labels."""
    path = folder / f"banking77-{split}.csv"
    if not path.exists():
        try:
            with urllib.request.urlopen(BANKING77.format(split), timeout=60) as response:
                folder.mkdir(parents=True, exist_ok=True)
                path.write_bytes(response.read())
        except OSError as error:
            raise DataError(f"{path} is missing, and its download failed ({error}); give --data FOLDER") from error
    with path.open(encoding="utf-8", newline="") as file:
        texts, labels = zip(*list(csv.reader(file))[1:], strict=True)
    return texts, labels


def _intents(folder: Path, split: str) -> Batch:
    from transformers import AutoTokenizer

    texts, labels = _banking77(folder, split)
    tokenizer = AutoTokenizer.from_pretrained(ENCODER)
    ids = tokenizer(list(texts), padding="max_length", truncation=True, max_length=16, return_tensors="pt").input_ids
    return ids, torch.from_numpy(np.unique(labels, return_inverse=True)[1])
