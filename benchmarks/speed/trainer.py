"""Held-out loss of a Hugging Face Trainer with two learners, beside the same model in a plain loop with two learners.

    python -m benchmarks.speed.trainer --seeds 3

Both have the same optimizer, schedule, batch size and number of steps, and read the same text in other orders.
"""

from __future__ import annotations

import argparse
import os
import pydoc_data.topics
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import atoll
from atoll.integrations.transformers import AtollCallback
from benchmarks.common import ROOT, circumstances, write

LENGTH, BATCH, STEPS, RATE, HELD_OUT = 64, 16, 600, 3e-3, 512


def rows() -> torch.Tensor:
    """Return the help texts of Python as rows of bytes."""
    text = torch.tensor(list(Path(pydoc_data.topics.__file__).read_bytes()))
    text = text[: len(text) // LENGTH * LENGTH].view(-1, LENGTH)
    return text[torch.randperm(len(text), generator=torch.Generator().manual_seed(0))]


def new_model(seed: int) -> Any:
    """Return a GPT-2 of 0.12M parameters."""
    torch.manual_seed(seed)
    config = GPT2Config(vocab_size=256, n_positions=LENGTH, n_embd=64, n_layer=2, n_head=4)
    return GPT2LMHeadModel(config)


def train(how: str, seed: int) -> None:
    """Be one learner."""
    torch.set_num_threads(1)
    model, data = new_model(seed), rows()[HELD_OUT:]
    if how == "trainer":
        quiet = {"report_to": [], "use_cpu": True, "disable_tqdm": True, "save_strategy": "no", "max_grad_norm": 0.0}
        args = TrainingArguments("out", per_device_train_batch_size=BATCH, learning_rate=RATE, seed=seed, **quiet)
        examples = [{"input_ids": row, "labels": row} for row in data]
        Trainer(model, args, train_dataset=examples, callbacks=[AtollCallback()]).train()
        return
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0.0)
    learner = atoll.join(model, optimizer)
    for batch in learner.batches(torch.utils.data.DataLoader(data, BATCH, shuffle=True)):
        for group in optimizer.param_groups:
            group["lr"] = RATE * (1 - learner.progress)
        loss = model(input_ids=batch, labels=batch).loss
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if not learner.step(tokens=batch.numel(), loss=loss):
            break


def held_out_loss(how: str, seed: int) -> float:
    """Train with two learners, and return the loss of the merged model on rows that none has read."""
    with tempfile.TemporaryDirectory() as folder:
        run = ["run", "--run", "run", "--learners", "2", "--steps", str(STEPS), "--listen", "127.0.0.1:0", "--quiet"]
        script = [__file__, "--how", how, "--seed", str(seed)]
        environ = os.environ | {"PYTHONPATH": f"{ROOT / 'src'}{os.pathsep}{ROOT / 'benchmarks'}"}
        subprocess.run([sys.executable, "-m", "atoll", *run, *script], cwd=folder, env=environ, check=True)
        model, held_out = new_model(0).eval(), rows()[:HELD_OUT]
        atoll.load(model, Path(folder, "run", "model", "model.safetensors"))
        with torch.no_grad():
            return float(model(input_ids=held_out, labels=held_out).loss)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--how", choices=("trainer", "loop"), help=argparse.SUPPRESS)
    parser.add_argument("--seed", type=int, default=0, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.how:
        train(args.how, args.seed)
        return
    losses = {how: [held_out_loss(how, seed) for seed in range(args.seeds)] for how in ("trainer", "loop")}
    means = {f"{how}_mean": mean(values) for how, values in losses.items()}
    write("trainer", {**losses, **means, "circumstances": circumstances()})


if __name__ == "__main__":
    main()
