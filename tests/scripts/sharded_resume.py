"""Saves and resumes a distributed checkpoint on two ranks: `sharded_resume.py trainer|lightning|accelerate`.

The first start saves an optimizer that has seen one rollback, and crashes. The second records the loaded count.
"""

import os
import sys
from pathlib import Path

import torch
from sharded import ROWS, force_fsdp_onto_gloo
from torch.distributed.fsdp import fully_shard
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

from atoll.learner.pytorch.optim.state_origin import StateOrigin, read_origin, write_origin
from atoll.learner.pytorch.optim.undone_state import UndoneState

IS_RESTART = Path("crashed").exists()
STEPS = 12
CRASH_STEP = 5


def record_count(_, optimizer) -> None:
    if IS_RESTART and not Path("loaded").exists():
        Path("loaded").write_text(str(read_origin(optimizer.param_groups).rollbacks))
    write_origin(optimizer.param_groups, StateOrigin(1, "run 0"))


def crash_once(optimizer, *_) -> None:
    if not IS_RESTART and any(state["step"] == CRASH_STEP for state in optimizer.state.values()):
        Path("crashed").touch()
        os._exit(9)


def trainer() -> None:
    from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

    force_fsdp_onto_gloo()
    os.environ["ACCELERATE_USE_FSDP"] = "true"
    sharding = {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}}
    arguments = TrainingArguments("out", max_steps=STEPS, save_steps=3, use_cpu=True, report_to=[], **sharding)
    rows = [{"input_ids": row, "labels": row} for row in ROWS.repeat(40, 1)]
    model = AutoModelForCausalLM.from_pretrained("base")
    Trainer(model, arguments, train_dataset=rows).train(resume_from_checkpoint=IS_RESTART)


def lightning() -> None:
    from lightning.pytorch import LightningModule, Trainer, callbacks, strategies

    class Module(LightningModule):
        def configure_model(self) -> None:
            self.net = fully_shard(torch.nn.Embedding(64, 8), mesh=self.device_mesh["data_parallel"])

        def training_step(self, rows):
            return self.net(rows).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    saving = callbacks.ModelCheckpoint("out", every_n_train_steps=3)
    strategy = strategies.ModelParallelStrategy(2, 1)
    own = Trainer(accelerator="cpu", devices=2, strategy=strategy, max_steps=STEPS, logger=False, callbacks=[saving])
    own.fit(Module(), DataLoader(ROWS.repeat(40, 1), 4), ckpt_path=next(Path("out").rglob("*.ckpt"), None))


def accelerate() -> None:
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    from atoll.integrations.accelerate import run_epochs

    force_fsdp_onto_gloo()
    plugin = FullyShardedDataParallelPlugin(fsdp_version=2, state_dict_type="SHARDED_STATE_DICT")
    accelerator = Accelerator(cpu=True, fsdp_plugin=plugin)
    model = torch.nn.Embedding(64, 8)
    optimizer = torch.optim.AdamW(model.parameters())
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(ROWS.repeat(40, 1), 4))
    if IS_RESTART:
        accelerator.load_state("out")
    for _ in run_epochs(accelerator, steps=STEPS):
        for step, rows in enumerate(loader):
            accelerator.backward(model(rows).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            if step == 2:
                accelerator.save_state("out")


UndoneState._check = record_count
register_optimizer_step_post_hook(crash_once)
{"trainer": trainer, "lightning": lightning, "accelerate": accelerate}[sys.argv[1]]()
