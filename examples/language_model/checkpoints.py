"""Checkpoints that are numbered by step. The one with the highest number is the newest."""

import os
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import nn


def newest(folder: Path) -> Path | None:
    """Return the model file with the highest number, if there is any."""
    return max(folder.glob("step_*.safetensors"), key=step_of, default=None)


def step_of(file: Path) -> int:
    return int(file.stem.removeprefix("step_"))


def save(folder: Path, step: int, model: nn.Module, optimizer: torch.optim.Optimizer) -> Path:
    """Write a checkpoint, and return its model file. That appears last, so a kill leaves no half checkpoint."""
    folder.mkdir(parents=True, exist_ok=True)
    file = folder / f"step_{step:06}.safetensors"
    unfinished = folder / f"unfinished-{os.getpid()}"
    torch.save(optimizer.state_dict(), unfinished)
    unfinished.replace(file.with_suffix(".optim"))
    save_file(model.state_dict(), unfinished)
    return unfinished.replace(file)


def resume(folder: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Load the newest checkpoint, and return its step; 0 if there is none."""
    file = newest(folder)
    if file is None:
        return 0
    model.load_state_dict(load_file(file))
    optimizer.load_state_dict(torch.load(file.with_suffix(".optim"), map_location="cpu"))
    return step_of(file)
