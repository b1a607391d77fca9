"""A learner of several GPUs or processes: the model is sharded by FSDP2. Its three lines for Atoll are marked.

terminal 1    atoll syncer --run runs/first --steps 2000
terminal 2    torchrun --nproc-per-node 4 --max-restarts 10 examples/fsdp.py
terminal 3    torchrun --nproc-per-node 2 examples/fsdp.py          (another learner, of any number of ranks)
"""

import pydoc_data.topics
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import atoll  # 1

on_gpu = torch.cuda.is_available()
dist.init_process_group("nccl" if on_gpu else "gloo")
device = torch.device("cuda", dist.get_rank() % torch.cuda.device_count()) if on_gpu else torch.device("cpu")
if on_gpu:
    torch.cuda.set_device(device)
torch.set_num_threads(1)

text = torch.tensor(list(Path(pydoc_data.topics.__file__).read_bytes()))
layers = [nn.Embedding(256, 32), nn.Flatten(), nn.Linear(32 * 16, 256), nn.GELU(), nn.Linear(256, 256)]
model = nn.Sequential(*layers).to(device)
for layer in (model[2], model[4], model):
    fully_shard(layer)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

learner = atoll.join(model, optimizer, steps=2000)  # 2: on every rank; together they are one learner

running = True
while running:
    starts = torch.randint(len(text) - 17, (64,)).tolist()  # each rank has a batch of its own
    windows = torch.stack([text[i : i + 17] for i in starts]).to(device)
    loss = nn.functional.cross_entropy(model(windows[:, :16]), windows[:, 16])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if learner.steps % 200 == 0 and dist.get_rank() == 0:
        print(f"{learner.name}: {learner.progress:4.0%} of the run, loss {loss.item():.3f}")
    # 3: Pass this rank's tokens. At the end of the run, all ranks get False at the same step.
    running = learner.step(tokens=64, loss=loss)

print(f"rank {dist.get_rank()} of {learner.name}: the run is over")  # each rank holds its part of the final parameters
dist.destroy_process_group()
