"""The training script of each site in `four_sites.py`: fine-tunes a pretrained encoder, at a fixed pace."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import torch

import atoll
from benchmarks.speedup.tasks import Intents
from benchmarks.speedup.trial import Machine, Reader, Trainee, Trial


def train(data: Path, seed: int, lr: float, step_s: float) -> None:
    """Train until the run is over. With a `step_s` of 0, only start up, as the script would without Atoll."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    task, trial = Intents(data, lora=False), Trial(machines=(Machine(),), steps=0, seed=seed, lr=lr)
    trainee = Trainee(trial, task)
    if not step_s:
        print("ready", flush=True)
        return
    learner = atoll.join(trainee.model, trainee.optimizer)
    reader = Reader(trial, task, 0, restarts=learner.data_seed)
    while learner.running:
        due_s = time.monotonic() + step_s
        trainee.train(learner.progress, reader.draw(task.rows))
        time.sleep(max(0.0, due_s - time.monotonic()))
        learner.step(tokens=task.rows, loss=trainee.losses[-1])


if __name__ == "__main__":
    train(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4]))
