"""The Llamas of the trial, and their training step. torchft's Python imports this too, and has no Atoll."""

from collections.abc import Iterator
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.recipe.model import ByteModel, ModelConfig

ON_GPU = torch.cuda.is_available()
DEVICE = torch.device("cuda" if ON_GPU else "cpu")


class Size(NamedTuple):
    config: ModelConfig
    rows: int
    """Rows per step, over all sites."""
    micro_rows_max: int
    """Most rows of one pass."""

    @property
    def batch_tokens(self) -> int:
        return self.rows * self.config.context

    def micro_rows(self, sites: int) -> int:
        return min(self.micro_rows_max, self.rows // sites)


SIZES = {
    "tiny": Size(ModelConfig(layers=2, width=32, heads=2, hidden=88, context=32, vocabulary=512), 16, 8),
    "18M": Size(ModelConfig(layers=6, width=384, heads=6, hidden=1152, context=512, vocabulary=8192), 128, 64),
    "160M": Size(ModelConfig(layers=12, width=768, heads=12, hidden=2048, context=1024, vocabulary=49152), 64, 32),
    "1.1B": Size(ModelConfig(layers=18, width=2048, heads=16, hidden=5632, context=2048, vocabulary=49152), 32, 4),
}


def build_llama(size: Size, seed: int) -> ByteModel:
    torch.manual_seed(seed)
    with DEVICE:
        return ByteModel(size.config)


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


class TrainingStep:
    """Trains fp32 weights. On a GPU, it computes in bf16, with compiled blocks, and the host runs one step ahead."""

    def __init__(self, model: ByteModel, optimizer: torch.optim.Optimizer, micro_rows: int) -> None:
        self._model = model
        self._optimizer = optimizer
        self._cross_entropy = torch.compile(cross_entropy, dynamic=False, disable=not ON_GPU)
        self._previous_end: torch.cuda.Event | None = None
        for block in model.blocks if ON_GPU else ():
            block.compile(dynamic=False)
        # Compiling before `join` lets all sites begin together.
        self._loss(torch.zeros(micro_rows, model.config.context + 1, dtype=torch.int64, device=DEVICE)).backward()
        optimizer.zero_grad()

    def __call__(self, batches: Iterator[Tensor], passes: int) -> Tensor:
        """Train on this many batches of int64 [rows, context + 1], and return their mean loss."""
        mean_loss = torch.zeros((), device=DEVICE)
        for _ in range(passes):
            loss = self._loss(next(batches)) / passes
            loss.backward()
            mean_loss += loss.detach()
        nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        self._optimizer.step()
        self._optimizer.zero_grad()
        if ON_GPU:
            self._wait_for_previous_step()
        return mean_loss

    def _loss(self, rows: Tensor) -> Tensor:
        with torch.autocast(DEVICE.type, torch.bfloat16, enabled=ON_GPU):
            logits = self._model(rows[:, :-1])
        return self._cross_entropy(logits, rows[:, 1:])

    def _wait_for_previous_step(self) -> None:
        """Wait as a loop does that logs its previous loss, but without spinning on a core."""
        end = torch.cuda.Event(blocking=True)
        end.record()
        if self._previous_end is not None:
            self._previous_end.synchronize()
        self._previous_end = end
