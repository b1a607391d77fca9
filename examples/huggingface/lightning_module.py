"""A LightningModule as a learner. Only the import and the callback differ from a script for one machine.

atoll run --run runs/lightning --learners 2 lightning_module.py
"""

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from atoll.integrations.lightning import AtollCallback


class Classifier(lightning.LightningModule):
    """Predicts whether a point lies in a circle."""

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 2))

    def training_step(self, batch, index):
        inputs, targets = batch
        return nn.functional.cross_entropy(self.net(inputs), targets)

    def validation_step(self, batch, index):
        self.log("val_loss", self.training_step(batch, index))

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.3)]


torch.manual_seed(0)
points = torch.rand(17_000, 2) * 2 - 1
labels = (points.norm(dim=1) < 0.7).long()
train = DataLoader(TensorDataset(points[:16_000], labels[:16_000]), batch_size=32, shuffle=True)
validation = DataLoader(TensorDataset(points[16_000:], labels[16_000:]), batch_size=500)

trainer = lightning.Trainer(max_epochs=6, enable_progress_bar=False, callbacks=[AtollCallback()])
trainer.fit(Classifier(), train, validation)
print(f"{trainer.current_epoch} epochs, validation loss {trainer.callback_metrics['val_loss']:.4f}")
