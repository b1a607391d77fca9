"""A loop for a real GPU or the stand-in: gpu_loop.py LAYOUT. Without a GPU, it trains on the CPU.

Each rank writes what Atoll has cost it to NAME.RANK.json, and rank 0 saves the model.
"""

import json
import os
import sys
import time
from pathlib import Path
from zlib import crc32

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import atoll

STEPS = 64
STEP_S = 0.1
WIDTH = 256
FIRST_STEADY_STEP = 3
"""Background copies begin once the second step has shown how much memory training needs."""

layout = sys.argv[1]
rank = int(os.environ.get("RANK", 0))
ranks = int(os.environ.get("WORLD_SIZE", 1))
on_gpu = torch.cuda.is_available()
gpus = torch.cuda.device_count()
device = torch.device("cuda", rank % gpus) if on_gpu else torch.device("cpu")
if on_gpu:
    import gpu_counters

    torch.cuda.set_device(device)


def shard(model, mesh, offload_policy=None):
    for module in (model[0], model[2], model):
        fully_shard(module, mesh=mesh, offload_policy=offload_policy or OffloadPolicy())
    return model


def backend():
    if ranks > gpus:
        return "gloo"  # NCCL refuses ranks that share a GPU.
    return "cpu:gloo,cuda:nccl" if layout == "offload" else "nccl"


def split(model):
    if ranks == 1:
        return model
    dist.init_process_group(backend())
    if layout == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if layout == "hsdp":
        return shard(model, init_device_mesh("cuda", (2, ranks // 2), mesh_dim_names=("replicate", "shard")))
    mesh = init_device_mesh("cuda", (ranks,))
    if layout == "tensor":
        return parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return shard(model, mesh, CPUOffloadPolicy() if layout == "offload" else None)


def train_step():
    inputs = torch.randn(16, WIDTH, generator=random).to(device, non_blocking=True)
    loss = (model(inputs) - 1).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss.detach()


def save_model():
    state = (model.module if layout == "ddp" else model).state_dict()
    whole = {name: values.full_tensor() if isinstance(values, DTensor) else values for name, values in state.items()}
    if rank == 0:
        save_file({name: values.cpu() for name, values in whole.items()}, f"{learner.name}.safetensors")


torch.manual_seed(0)
model = split(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)).to(device))
optimizer = torch.optim.AdamW(model.parameters(), 3e-3, foreach=False)
data_rank = 0 if layout == "tensor" else rank
random = torch.Generator().manual_seed(crc32(os.environ["ATOLL_NAME"].encode()) + data_rank)
for _ in range(2):
    train_step()
if on_gpu:
    own_gpu_bytes = torch.cuda.max_memory_allocated()
    idle_gpu_bytes = torch.cuda.memory_allocated()
    own_pinned_bytes = gpu_counters.pinned_bytes()

data_group = dist.new_subgroups(1)[0] if layout == "tensor" and ranks > 1 else None
learner = atoll.join(model, optimizer, steps=STEPS, data_group=data_group)
costs = {"waits": 0, "pinned_bytes": 0}
while learner.running:
    loss = train_step()
    time.sleep(STEP_S)
    waits_before = gpu_counters.waits() if on_gpu else 0
    learner.step(16, loss)
    if on_gpu and learner.steps > FIRST_STEADY_STEP and learner.progress < 0.9:
        costs["waits"] += gpu_counters.waits() - waits_before
    if on_gpu:
        costs["pinned_bytes"] = max(costs["pinned_bytes"], gpu_counters.pinned_bytes() - own_pinned_bytes)
        costs["gpu_bytes"] = torch.cuda.max_memory_allocated() - own_gpu_bytes
if on_gpu:
    costs["leftover_bytes"] = torch.cuda.memory_allocated() - idle_gpu_bytes
Path(f"{learner.name}.{rank}.json").write_text(json.dumps(costs))
save_model()
if ranks > 1:
    dist.destroy_process_group()
