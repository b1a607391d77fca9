"""`atoll.load`: loads a model file of a run into a model."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import nn

from atoll.errors import DOWNLOAD_FIRST, ConfigError, LayoutError, RunError, check_local
from atoll.learner.pytorch.names import ModelTensors

_log = logging.getLogger("atoll")


def load(model: nn.Module, file: str | os.PathLike[str]) -> None:
    """Load a run's model file into `model`, in place. Works with compiled and data-parallel models.

    Tensors that the file lacks (frozen parameters, local buffers) keep their values and are named in a warning.

    Args:
        model: A model like the one that was trained.
        file: `model/model.safetensors` of a run, or a file that `atoll export` wrote.

    Raises:
        RunError: The file cannot be read.
        LayoutError: A tensor of the file is not in the model or has another shape. The model is unchanged then.
    """
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model={type(model).__name__} must be a torch.nn.Module; for a pytree, use atoll.jax.load")
    check_local("file", file, DOWNLOAD_FIRST)
    path = Path(file)
    if path.is_dir():
        raise RunError(f"{file} is a folder; give a file, such as RUN/model/model.safetensors")
    load_tensors(model, read_tensors(path), path)


def read_tensors(path: Path) -> dict[str, torch.Tensor]:
    """Return the tensors of a model file. Raises RunError if it cannot be read."""
    try:
        with safe_open(os.fspath(path), framework="pt") as source:
            return {name: source.get_tensor(name) for name in source.keys()}  # noqa: SIM118
    except (OSError, SafetensorError) as error:
        raise RunError(f"{path} cannot be read: {' '.join(str(error).split())}") from error


def load_tensors(model: nn.Module, theirs: dict[str, torch.Tensor], path: Path) -> None:
    """Write tensors of the file `path` into a model. Raises LayoutError before any change if one does not fit."""
    ours = ModelTensors(model)
    for name, tensor in theirs.items():
        if name not in ours:
            raise LayoutError(f"tensor {name!r} of {path} is not in the model; build the model that the run trained")
        if ours[name].shape != tensor.shape:
            shapes = f"{list(tensor.shape)} in {path} and {list(ours[name].shape)} in the model"
            raise LayoutError(f"tensor {name!r} is {shapes}; build the model that the run trained")
    with torch.no_grad():
        for name, tensor in theirs.items():
            ours[name].copy_(tensor)
    loaded = {id(ours[name]) for name in theirs}
    left = sorted(name for name, tensor in ours.items() if id(tensor) not in loaded)
    if left:
        names = ", ".join(left[:3]) + (", ..." if len(left) > 3 else "")
        _log.warning("%s has no values for %d tensors of the model, which keep theirs: %s", path, len(left), names)
