"""Checkpoints that are numbered by step. The one with the highest number is the newest."""

import os
from pathlib import Path

import torch
import torch.distributed as dist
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
    """Give all ranks the newest checkpoint, and return its step; 0 if there is none.

    Only rank 0 reads the folder. A fork's parent may be saving there, so two ranks could find different checkpoints.
    """
    is_distributed = dist.is_initialized()
    is_reader = not is_distributed or dist.get_rank() == 0
    found = [read_newest(folder) if is_reader else None]
    if is_distributed:
        dist.broadcast_object_list(found)
    if found[0] is None:
        return 0
    step, weights, optimizer_state = found[0]
    model.load_state_dict(weights)
    optimizer.load_state_dict(optimizer_state)
    return step


def read_newest(folder: Path) -> tuple[int, dict, dict] | None:
    """Return the step, the weights and the optimizer's state of the newest checkpoint, if there is any."""
    file = newest(folder)
    if file is None:
        return None
    return step_of(file), load_file(file), torch.load(file.with_suffix(".optim"), map_location="cpu")
