"""Unchanged scripts that train one model on one or two ranks: `sharded.py trainer|lightning STRATEGY`.

Each step reads all rows, so that the result does not depend on how the ranks divide them.
"""

import os
import sys

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, default_collate

ROWS = (torch.arange(8)[:, None] * 5 + torch.arange(16)) % 64
STEPS = 12
RATE = 0.1
FIRST_ROWS: list = []


def first_batch(rows: list):
    """Collate this rank's first batch at every step. If a lease comes late, later batches may hold a row twice."""
    FIRST_ROWS[:] = FIRST_ROWS or rows
    return default_collate(FIRST_ROWS)


def force_fsdp_onto_gloo() -> None:
    """Accelerate offers FSDP only on a list of device types."""
    from accelerate.state import AcceleratorState, DistributedType, PartialState

    init = AcceleratorState.__init__

    def forced(self, *args, fsdp_plugin=None, **kwargs) -> None:
        init(self, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            self.distributed_type = DistributedType.FSDP
            self.fsdp_plugin = fsdp_plugin
            PartialState().distributed_type = DistributedType.FSDP

    AcceleratorState.__init__ = forced


def trainer(strategy: str) -> None:
    from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

    settings = {"per_device_train_batch_size": len(ROWS), "optim": "sgd", "lr_scheduler_type": "constant"}
    if strategy != "auto":
        force_fsdp_onto_gloo()
        os.environ["ACCELERATE_USE_FSDP"] = "true"
        config = {"version": int(strategy[-1]), "activation_checkpointing": True, "cpu_ram_efficient_loading": True}
        settings |= {"fsdp": True, "fsdp_config": config, "per_device_train_batch_size": len(ROWS) // 2}
    arguments = TrainingArguments("out", max_steps=STEPS, learning_rate=RATE, use_cpu=True, report_to=[], **settings)
    rows = [{"input_ids": row, "labels": row} for row in ROWS]
    (own := Trainer(AutoModelForCausalLM.from_pretrained("../base"), arguments, first_batch, rows)).train()
    assert hasattr(next(own.model.parameters()), "placements") == (strategy != "auto")
    own.save_model()


def lightning(strategy: str) -> None:
    import lightning
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            torch.manual_seed(0)
            self.net = torch.nn.Sequential(torch.nn.Embedding(64, 9), torch.nn.Linear(9, 9), torch.nn.Linear(9, 64))
            self.net[2].weight = self.net[0].weight

        def configure_model(self) -> None:
            for part in (self.net[1], self.net) if strategy == "fsdp2" else ():
                fully_shard(part, mesh=self.device_mesh["data_parallel"])

        def training_step(self, rows):
            return torch.nn.functional.cross_entropy(self.net(rows[:, :-1]).transpose(1, 2), rows[:, 1:])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), RATE)

    ranks = 1 if strategy == "auto" else 2
    chosen = ModelParallelStrategy(2, 1, save_distributed_checkpoint=False) if strategy == "fsdp2" else strategy
    own = lightning.Trainer(accelerator="cpu", devices=ranks, strategy=chosen, max_steps=STEPS, logger=False)
    own.fit(Module(), DataLoader(ROWS, len(ROWS) // ranks, collate_fn=first_batch))
    own.save_checkpoint("final.ckpt")


if __name__ == "__main__":
    {"trainer": trainer, "lightning": lightning}[sys.argv[1]](sys.argv[2])
