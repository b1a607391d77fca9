"""Muon for the matrices between hidden layers, AdamW for the embedding and the output layer."""

import math

import torch
from torch import Tensor, nn


class MuonAdamW(torch.optim.AdamW):
    """AdamW that updates the matrices of `model.blocks` with Muon.

    Muon (https://kellerjordan.github.io/posts/muon/) replaces the momentum of a matrix with the nearest orthogonal
    matrix, so that a step changes all directions equally.
    """

    decoupled_weight_decay = True  # so that Atoll applies the decay only once

    def __init__(self, model: nn.Module, lr: float) -> None:
        groups = [
            {"params": list(model.blocks.parameters()), "muon": True, "momentum": 0.95},
            {"params": [*model.embed.parameters(), *model.lm_head.parameters()], "muon": False},
        ]
        super().__init__(groups, lr=lr, betas=(0.9, 0.95), weight_decay=0.1)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            if group["muon"]:
                self._muon_step(group)
        # AdamW updates every group in `param_groups`, so hide the Muon groups during its step.
        groups = self.param_groups
        self.param_groups = [group for group in groups if not group["muon"]]
        super().step()
        self.param_groups = groups

    def _muon_step(self, group: dict) -> None:
        for matrix in group["params"]:
            state = self.state[matrix]
            state.setdefault("step", torch.zeros(())).add_(1)  # AdamW needs this in every state that it loads.
            momentum = state.setdefault("momentum_buffer", torch.zeros_like(matrix))
            momentum.lerp_(matrix.grad, 1 - group["momentum"])
            update = orthogonalize(matrix.grad.lerp(momentum, group["momentum"]))
            rows, columns = matrix.shape
            scale = max(1, rows / columns) ** 0.5
            matrix.mul_(1 - group["lr"] * group["weight_decay"])
            matrix.add_(update, alpha=-group["lr"] * scale)


def orthogonalize(matrix: Tensor) -> Tensor:
    """Move all singular values close to 1, with five steps of a Newton-Schulz iteration."""
    x = matrix.bfloat16() if matrix.is_cuda else matrix
    tall = x.shape[0] > x.shape[1]
    x = x.T if tall else x
    x = x / (x.norm() + 1e-7)
    for _ in range(5):
        square = x @ x.T
        # x = a * x + (b * square + c * square @ square) @ x, with Muon's coefficients a, b and c.
        polynomial = torch.addmm(square, square, square, beta=-4.7750, alpha=2.0315)
        x = torch.addmm(x, polynomial, x, beta=3.4445)
    return (x.T if tall else x).to(matrix.dtype)


def lr_factor(progress: float, step: int, warmup_steps: int = 20) -> float:
    """Share of the peak learning rate: falls from 1 to 0.1 with the progress of the run (0 to 1).

    It rises from 0 in the first steps of every learner, because a new optimizer has no averages yet. So a learner that
    joins late warms up too.
    """
    cosine = 0.55 + 0.45 * math.cos(math.pi * progress)
    return cosine * min(1.0, (step + 1) / warmup_steps)
