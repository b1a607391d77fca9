"""A user's script that has never heard of Atoll: `unchanged.py trainer|twice|early|lightning ...`."""

import os
import sys
from pathlib import Path

import torch

from atoll.testing.waiting import wait_for


def wait_for_the_others():
    """Imports take longer than training, so one learner could finish the run before the other joins."""
    Path(f"{os.environ.get('ATOLL_NAME')}.ready").touch()
    wait_for(lambda: len(list(Path().glob("*.ready"))) >= int(os.environ.get("LEARNERS", 1)), "the other learners")


def hugging_face(kind):
    from transformers import EarlyStoppingCallback

    from tests.scripts.tiny_gpt2 import trainer_of

    trainer_of(Path("before")).evaluate()
    best = {"save_strategy": "epoch", "eval_strategy": "epoch", "load_best_model_at_end": True}
    best |= {"greater_is_better": True, "num_train_epochs": 500}
    trainer = trainer_of(Path("out"), EarlyStoppingCallback(), **best) if kind == "early" else trainer_of(Path("out"))
    wait_for_the_others()
    trainer.train()
    trainer.save_model("final")
    if kind == "twice":
        trainer_of(Path("out"), max_steps=16).train()


def lightning_cli():
    import lightning
    from lightning.pytorch.cli import LightningCLI

    class Circle(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Sequential(torch.nn.Linear(2, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2))

        def training_step(self, batch, index):
            return torch.nn.functional.cross_entropy(self.net(batch), (batch.norm(dim=1) < 0.7).long())

        def validation_step(self, batch, index):
            self.log("val_loss", self.training_step(batch, index))

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=1e-2)

        def train_dataloader(self):
            wait_for_the_others()
            return self.points(16_000, seed=0, batch_size=32, shuffle=True)

        def val_dataloader(self):
            return self.points(2000, seed=1, batch_size=2000)

        def points(self, count, seed, **options):
            points = torch.rand(count, 2, generator=torch.Generator().manual_seed(seed)) * 2 - 1
            return torch.utils.data.DataLoader(points, **options)

    LightningCLI(Circle)


if (kind := sys.argv.pop(1)) == "lightning":
    lightning_cli()
else:
    hugging_face(kind)
