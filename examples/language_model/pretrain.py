"""Pretrain with a data-parallel recipe, in the manner of nanochat. Atoll takes nine lines, and README.md has the diff.

python shards.py data
atoll run --run runs/pretrain --learners 2 -- torchrun --nproc-per-node 2 pretrain.py data    two sites of two ranks
ATOLL_JOIN=off torchrun --nproc-per-node 2 pretrain.py data                                   alone
"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.nn.parallel import DistributedDataParallel

import atoll
from checkpoints import resume, save
from data import LENGTH
from model import MODELS, LanguageModel
from optimizer import MuonAdamW, lr_factor
from shards import list_shards, micro_batches

REFERENCE_BATCH_TOKENS = 2048

parser = argparse.ArgumentParser(description="Pretrain a small language model.")
parser.add_argument("paths", type=list_shards, metavar="DATA", help="the folder that shards.py has written")
parser.add_argument("--model", choices=MODELS, default="mini")
parser.add_argument("--steps", type=int, default=768)
parser.add_argument("--batch-tokens", type=int, default=2048, help="tokens per step, over all ranks")
parser.add_argument("--micro-rows", type=int, default=4, help="rows per forward pass and rank")
parser.add_argument("--lr", type=float, default=0.04, help=f"peak rate at a batch of {REFERENCE_BATCH_TOKENS} tokens")
parser.add_argument("--out", type=Path, default=Path("checkpoints"))
parser.add_argument("--save-every", type=int, default=100, metavar="STEPS")
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()

# torchrun sets these
rank = int(os.environ.get("RANK", 0))
ranks = int(os.environ.get("WORLD_SIZE", 1))
on_gpu = torch.cuda.is_available()
device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0))) if on_gpu else torch.device("cpu")
if on_gpu:
    torch.cuda.set_device(device)
else:
    torch.set_num_threads(1)  # ranks and sites on one machine share its cores
torch.manual_seed(args.seed)

# The recipe: a larger batch gets a higher learning rate.
steps = args.steps
batch = args.batch_tokens
micro = args.micro_rows * LENGTH
peak_lr = args.lr * (batch / REFERENCE_BATCH_TOKENS) ** 0.5

plain_model = LanguageModel(*MODELS[args.model]).to(device)
model = plain_model
optimizer = MuonAdamW(model, peak_lr)
if ranks > 1:
    dist.init_process_group("nccl" if on_gpu else "gloo")
    model = DistributedDataParallel(model)
load_folder, save_folder = atoll.checkpoint_folders(args.out)
step = resume(load_folder, plain_model, optimizer)


def set_lr(position: int) -> None:
    for group in optimizer.param_groups:
        group["lr"] = peak_lr * lr_factor(position / steps, position)


def train_step(accumulation: int) -> torch.Tensor:
    """Make one optimizer step, and return this rank's mean loss."""
    mean_loss = torch.zeros((), device=device)
    for index in range(accumulation):
        inputs, targets = (x.to(device) for x in next(batches))
        model.require_backward_grad_sync = index == accumulation - 1
        with torch.autocast(device.type, torch.bfloat16, enabled=on_gpu):
            logits = model(inputs)
        loss = F.cross_entropy(logits.float().flatten(0, 1), targets.flatten()) / accumulation
        loss.backward()
        mean_loss += loss.detach()
    optimizer.step()
    optimizer.zero_grad()
    return mean_loss


def save_checkpoint(step: int) -> None:
    if rank == 0:
        print(f"saved {save(save_folder, step, plain_model, optimizer)}", flush=True)


learner = atoll.join(model, optimizer, steps=steps, batch_tokens=batch, micro_batch_tokens=micro, elastic=True, resumed_step=step)
batches = micro_batches(atoll.files(args.paths), args.micro_rows)
while learner.running:
    set_lr(learner.recipe_step)
    loss = train_step(learner.accumulation)
    learner.step(loss=loss)
    step = learner.checkpoint_step
    if step % args.save_every == 0:
        save_checkpoint(step)
save_checkpoint(step)

if ranks > 1:
    dist.destroy_process_group()
