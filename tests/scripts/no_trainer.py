"""A loop of Accelerate that counts its steps, resumes by itself, skips batches, and saves after its last epoch."""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
from accelerate import Accelerator

from atoll.integrations.accelerate import run_epochs

BATCH = 4
ACCUMULATION = 2
LR = 0.01


def prepare(steps):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    model = torch.nn.Linear(2, 8)
    optimizer = torch.optim.AdamW(model.parameters(), LR)
    points = torch.linspace(0, 1, 256).view(-1, 2)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, steps * accelerator.num_processes)
    loader = torch.utils.data.DataLoader(points, BATCH, shuffle=True)
    return accelerator, *accelerator.prepare(model, optimizer, loader, scheduler)


def train(args, **length):
    accelerator, model, optimizer, loader, scheduler = prepare(args.max_train_steps)
    resumed = done = max((int(path.name[5:]) for path in args.output_dir.glob("step_*")), default=0)
    if resumed:
        accelerator.load_state(args.output_dir / f"step_{done}")
        print("resumed", args.output_dir / f"step_{done}")
    epochs = []
    for epoch in run_epochs(accelerator, args, **length):
        for batch in accelerator.skip_first_batches(loader, resumed) if resumed and not epochs else loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(batch).square().mean())
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            time.sleep(0.01)  # as if for a GPU
            done += accelerator.sync_gradients
            if accelerator.sync_gradients and done % 20 == 0:
                accelerator.save_state(args.output_dir / f"step_{done}")
            if 0 < args.kill_at == done and not resumed:
                os.kill(os.getpid(), signal.SIGKILL)
            if done >= args.max_train_steps:
                break
        epochs.append(epoch)
    accelerator.save_model(accelerator.unwrap_model(model), args.output_dir)
    accelerator.end_training()
    return epochs


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    for name, kind in {"output_dir": Path, "max_train_steps": int, "kill_at": int}.items():
        parser.add_argument(f"--{name}", type=kind)
    train(parser.parse_args())
