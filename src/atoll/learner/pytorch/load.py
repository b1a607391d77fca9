"""`atoll.load`: loads a model file of a run into a model."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import torch
from safetensors import SafetensorError
from torch import nn

from atoll.errors import DOWNLOAD_FIRST, ConfigError, LayoutError, RunError, check_local
from atoll.learner.pytorch.names import ModelTensors
from atoll.storage.weight_files import WeightFiles, open_weights

_log = logging.getLogger("atoll")


def load(model: nn.Module, file: str | os.PathLike[str]) -> None:
    """Load a run's model file into `model`, in place. Works with compiled and data-parallel models.

    Tensors that the file lacks (frozen parameters, local buffers) keep their values and are named in a warning.

    Args:
        model: A model like the one that was trained.
        file: `model/` of a run, or a file or folder that `atoll export` wrote. It is read tensor by tensor.

    Raises:
        RunError: The file cannot be read.
        LayoutError: A tensor of the file is not in the model or has another shape. The model is unchanged then.
    """
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model={type(model).__name__} must be a torch.nn.Module; for a pytree, use atoll.jax.load")
    check_local("file", file, DOWNLOAD_FIRST)
    path = Path(file)
    with reading(path) as weights:
        load_tensors(model, weights, {name: name for name in weights.names()}, path)


@contextmanager
def reading(path: Path) -> Iterator[WeightFiles]:
    """Open a model's file or folder. Raises RunError if it cannot be read."""
    try:
        with open_weights(path, "pt") as weights:
            yield weights
    except (OSError, SafetensorError) as error:
        raise RunError(f"{path} cannot be read: {' '.join(str(error).split())}") from error


def load_tensors(model: nn.Module, weights: WeightFiles, stored_names: Mapping[str, str], path: Path) -> None:
    """Copy tensors of `path` into a model. Raises LayoutError before any change if one does not fit.

    stored_names: the name in `weights` for each name in the model.
    """
    ours = ModelTensors(model)
    for name, stored in stored_names.items():
        if name not in ours:
            raise LayoutError(f"tensor {name!r} of {path} is not in the model; build the model that the run trained")
        if tuple(ours[name].shape) != weights.shape(stored):
            shapes = f"{list(weights.shape(stored))} in {path} and {list(ours[name].shape)} in the model"
            raise LayoutError(f"tensor {name!r} is {shapes}; build the model that the run trained")
    with torch.no_grad():
        for name, stored in stored_names.items():
            ours[name].copy_(weights.get_tensor(stored))
    loaded = {id(ours[name]) for name in stored_names}
    left = sorted(name for name, tensor in ours.items() if id(tensor) not in loaded)
    if left:
        names = ", ".join(left[:3]) + (", ..." if len(left) > 3 else "")
        _log.warning("%s has no values for %d tensors of the model, which keep theirs: %s", path, len(left), names)
