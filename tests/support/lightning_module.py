"""A small module for Lightning's Trainer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

from atoll.integrations.lightning import AtollCallback

IGNORE_TIPS = pytest.mark.filterwarnings("ignore:::lightning")
BATCH = 4
BATCHES = 12
DATA = TensorDataset(torch.rand(BATCH * BATCHES, 4), torch.arange(BATCH * BATCHES))
QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}


class Module(lightning.LightningModule):
    def __init__(self, interval: str = "epoch", stop_at: int = -1) -> None:
        super().__init__()
        self.net = nn.Linear(4, 4)
        self.interval = interval
        self.stop_at = stop_at
        self.losses: list[float] = []
        self.validations: list[tuple[int, int]] = []

    def training_step(self, batch, index):
        inputs, _ = batch["long"] if isinstance(batch, dict) else batch
        loss = (self.net(inputs) - 1).square().mean()
        self.losses.append(loss.item())
        self.trainer.should_stop |= self.global_step == self.stop_at
        return loss

    def validation_step(self, batch, index):
        self.validations.append((self.current_epoch, self.global_step))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        if self.interval == "epoch":
            return [optimizer], [lr_scheduler.StepLR(optimizer, 1, 0.5)]
        cycle = lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": cycle, "interval": "step"}]


def fit(module: Module, folder: Path, data: Any = None, checkpoint: Path | None = None, **arguments: Any) -> Module:
    own = [AtollCallback(), *arguments.pop("callbacks", ())]
    trainer = lightning.Trainer(default_root_dir=folder, callbacks=own, **QUIET | arguments)
    data = DataLoader(DATA, BATCH, shuffle=True) if data is None else data
    trainer.fit(module, data, DataLoader(DATA, 100), ckpt_path=checkpoint)
    return module
