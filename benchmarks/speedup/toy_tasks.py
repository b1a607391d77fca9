"""Two tiny recipes that a stronger optimizer harms: a GAN, and a classifier that overfits."""

from __future__ import annotations

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.speedup.tasks import Batch, Classification, Task

NOISE_WIDTH = 8
SAMPLES = 8192


def _mlp(inputs: int, outputs: int, slope: float = 0.0) -> nn.Module:
    activation = nn.LeakyReLU(slope)
    return nn.Sequential(nn.Linear(inputs, 64), activation, nn.Linear(64, 64), activation, nn.Linear(64, outputs))


def _normal(rows: int, columns: int, seed: int) -> Tensor:
    return torch.randn(rows, columns, generator=torch.Generator().manual_seed(seed))


class Gan(Task):
    """Learns a Gaussian in four dimensions. Its loss is the mean distance between real and generated quantiles."""

    rows = 64

    def __init__(self) -> None:
        self._real = torch.tensor([2.0, -1.0, 0.5, 3.0]) + torch.tensor([0.5, 1.0, 0.3, 0.7]) * _normal(SAMPLES, 4, 0)

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.ModuleList([_mlp(NOISE_WIDTH, 4, 0.2), _mlp(4, 1, 0.2)])

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.Adam(model.parameters(), lr, (0.5, 0.999), fused=True)

    def schedule(self, optimizer: torch.optim.Optimizer, lr: float, progress: float) -> None:
        """Keep the rate constant."""

    def step(self, model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> float:
        (generator, critic) = model.children()
        real = batch[0]
        for player in (generator, critic):
            score = critic(generator(torch.randn(len(real), NOISE_WIDTH)))
            loss = F.softplus(-score) if player is generator else F.softplus(score) + F.softplus(-critic(real))
            optimizer.zero_grad()
            loss.mean().backward(inputs=list(player.parameters()))
            optimizer.step()
        return float(loss.detach().mean())

    def row_ids(self, site: int | None) -> range:
        return range(SAMPLES)

    def batch(self, row_ids: np.ndarray) -> Batch:
        return self._real[row_ids], torch.zeros(len(row_ids))

    def loss(self, model: nn.Module) -> float:
        fake = next(model.children())(_normal(SAMPLES, NOISE_WIDTH, 1)).detach()
        return float((fake.sort(0).values - self._real.sort(0).values).abs().mean())


class SmallData(Classification):
    """Eight classes with curved borders, and only 2,048 training samples."""

    rows = 32

    def __init__(self) -> None:
        def labeled(inputs: Tensor) -> Batch:
            return inputs, (torch.tanh(inputs @ _normal(16, 24, 2) / 2) @ _normal(24, 8, 3)).argmax(1)

        super().__init__(labeled(_normal(2048, 16, 0)), labeled(_normal(SAMPLES, 16, 1)))

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return _mlp(16, self.classes)

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr, fused=True)
