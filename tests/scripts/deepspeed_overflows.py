"""Prints for each batch of a DeepSpeed loop whether Atoll detects a skip. Of three steps, the second overflows."""

import torch

from atoll.learner.pytorch.optim.loss_scaling import ScalerSkips
from tests.support.processes.cluster_jobs import import_deepspeed

CONFIG = {
    "train_micro_batch_size_per_gpu": 1,
    "gradient_accumulation_steps": 2,
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000},
    "bf16": {"enabled": True, "check_grad_overflow": True},
}

torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(8, 8)
adamw = torch.optim.AdamW(model.parameters())
engine, optimizer, *_ = import_deepspeed().initialize(model=model, optimizer=adamw, config=CONFIG)
skips = ScalerSkips([optimizer], float)
found = []
for factor in (1, 1, torch.inf, 1, 1, 1):
    engine.backward(factor * engine(torch.ones(8, dtype=torch.bfloat16)).sum())
    engine.step()
    found.append(skips.end_batch(is_reported=False))
print(found)
