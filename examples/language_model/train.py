"""Train a small language model on Python code. The same loop trains in three ways:

atoll run --run runs/first --learners 2 train.py        decoupled: learners exchange their work in the background
torchrun --nproc-per-node 2 train.py --steps 1000       data-parallel: ranks average their gradients at every step
python train.py --steps 1000                            alone
"""

import argparse
import os
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from safetensors.torch import save_file
from torch.nn.parallel import DistributedDataParallel

import atoll
from data import LENGTH, existing_file, random_batches, read_text
from model import MODELS, LanguageModel
from optimizer import MuonAdamW, lr_factor

parser = argparse.ArgumentParser(description="Train a small language model.")
parser.add_argument("--model", choices=MODELS, default="mini")
parser.add_argument("--data", type=existing_file, nargs="+", default=[], help="text files; default: Python's library")
parser.add_argument("--batch", type=int, default=8, help="windows per step and process")
parser.add_argument("--length", type=int, default=LENGTH, help="bytes per window")
parser.add_argument("--lr", type=float, default=0.02, help="peak learning rate")
parser.add_argument("--steps", type=int, default=1000, help="length of the run; that of `atoll run` wins")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--log-every", type=int, default=50, metavar="STEPS")
args = parser.parse_args()

# torchrun sets these
rank = int(os.environ.get("RANK", 0))
ranks = int(os.environ.get("WORLD_SIZE", 1))
on_gpu = torch.cuda.is_available()
device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0))) if on_gpu else torch.device("cpu")
if on_gpu:
    torch.cuda.set_device(device)
else:
    torch.set_num_threads(1)  # learners on one machine share its cores
torch.manual_seed(args.seed)

model = LanguageModel(*MODELS[args.model]).to(device)
plain_model = model
optimizer = MuonAdamW(model, args.lr)
if ranks > 1:
    dist.init_process_group("nccl" if on_gpu else "gloo")
    model = DistributedDataParallel(model)

learner = None
name = "alone"
if os.environ.get("ATOLL_JOIN", "off") != "off":
    learner = atoll.join(model, optimizer, steps=args.steps)  # the model now holds the parameters of the run
    name = f"{learner.name} {learner.generation}"

# Every process draws its own random windows of the whole text, so learners can come and go without dividing it anew.
# The generation counts the sessions of a learner: after a restart, it does not repeat the windows of its last session.
text, _ = read_text(args.data)
batches = random_batches(text, args.batch, args.length, seed=f"{args.seed} {name} {rank}")

step = 0
progress = learner.progress if learner else 0.0
running = True
loss_sum = 0.0
logged_step = 0
logged_s = time.perf_counter()
while running:
    lr = args.lr * lr_factor(progress, step)
    for group in optimizer.param_groups:
        group["lr"] = lr

    inputs, targets = (x.to(device) for x in next(batches))
    with torch.autocast(device.type, torch.bfloat16, enabled=on_gpu):
        logits = model(inputs)
    loss = F.cross_entropy(logits.float().flatten(0, 1), targets.flatten())
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()

    step += 1
    if learner:
        running = learner.step(tokens=inputs.numel(), loss=loss)  # this exchanges fragments, and never waits
        progress = learner.progress
    else:
        running = step < args.steps
        progress = step / args.steps

    loss_sum += loss.detach()
    if step % args.log_every == 0 or not running:
        steps = step - logged_step
        now_s = time.perf_counter()
        tokens_s = steps * inputs.numel() * ranks / (now_s - logged_s)
        if rank == 0:
            print(
                f"step {step:5}  {progress:4.0%}  loss {loss_sum / steps:.3f}  {tokens_s:7,.0f} tokens/s  lr {lr:.4f}",
                flush=True,
            )
        loss_sum = 0.0
        logged_step = step
        logged_s = now_s

if learner is None and rank == 0:  # with Atoll, the syncer writes the model
    save_file(plain_model.state_dict(), "model.safetensors")
if ranks > 1:
    dist.destroy_process_group()
