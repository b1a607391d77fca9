"""`atoll.load`: loads a model file of a run into a model."""

import logging
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn

from atoll.errors import DOWNLOAD_FIRST, ConfigError, LayoutError, RunError, check_local
from atoll.learner.pytorch.parallel.held_blocks import HeldBlocks
from atoll.learner.pytorch.parallel.parallelism import GlobalNames, module_of
from atoll.learner.ranks.union import KEEP_NAMES
from atoll.storage.migrations.fabric_names import FABRIC_PREFIX
from atoll.storage.models.weight_files import WeightFiles, files_of, open_weights

_log = logging.getLogger("atoll")


def load(
    model: nn.Module | Any,
    file: str | os.PathLike[str],
    *,
    experts: Mapping[str, Any] | None = None,
    tied: Mapping[str, str] | None = None,
) -> None:
    """Load a run's model file into `model`, in place. Call it on all ranks; each reads only its own blocks.

    Tensors that were no part of the run, such as local buffers, keep their values and are named in a warning.

    Args:
        model: A model like the one that was trained, in any form that `atoll.join` takes.
        file: `model/` of a run, or a file or folder that `atoll export` wrote. It is read tensor by tensor.
        experts: As in `atoll.join`.
        tied: As in `atoll.join`.

    Raises:
        RunError: The file cannot be read.
        LayoutError: The file lacks a tensor of the run, or one of its tensors is not in the model or has another
            shape. The model is unchanged then.
    """
    model = module_of(model)
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model={type(model).__name__} must be a torch.nn.Module; for a pytree, use atoll.jax.load")
    check_local("file", file, DOWNLOAD_FIRST)
    path = Path(file)
    held = HeldBlocks(model, GlobalNames(model, experts, tied))
    with reading(path) as weights:
        stored_names = {name.removeprefix(FABRIC_PREFIX): name for name in weights.names()}
        sources = _match_stored_names(held, weights, stored_names, path)
        for local_name, stored_name in sources.items():
            for block in held.blocks(local_name, stored_name):
                values = (
                    block.region.of(weights.get_slice(stored_name))
                    if block.region.shape
                    else weights.get_tensor(stored_name)
                )
                with torch.no_grad():
                    held[block.key].copy_(values)
            held.release([local_name])
    missing = _names_without_source(held, sources)
    if missing:
        listed = ", ".join(missing[:3]) + (", ..." if len(missing) > 3 else "")
        _log.warning("%s has no values for %d tensors of the model, which keep theirs: %s", path, len(missing), listed)


@contextmanager
def reading(path: Path) -> Iterator[WeightFiles]:
    """Open a model's file or folder. Raises RunError if it cannot be read."""
    try:
        with open_weights(path, "pt") as weights:
            yield weights
    except (OSError, SafetensorError) as error:
        raise RunError(f"{path} cannot be read: {' '.join(str(error).split())}") from error


def map_tensors(model: nn.Module, weights: WeightFiles, stored_names: Mapping[str, str], path: Path) -> list[str]:
    """Point a whole model's tensors at the mapped files of `weights`. Return the names of those that the files lack."""
    held = HeldBlocks(model)
    sources = _match_stored_names(held, weights, stored_names, path)
    # `weights` maps a whole file again every few tensors, and we would keep all those maps alive.
    mapped = {name: values for file in files_of(path) for name, values in load_file(file).items()}
    with reading(path) as current:
        if current.metadata != weights.metadata:
            raise RunError(f"{path} was replaced while it was read; export it again")
    for local_name, stored_name in sources.items():
        tensor = held.tensor(local_name)
        tensor.data = mapped[stored_name].to(torch.float32 if tensor.is_floating_point() else tensor.dtype)
    return _names_without_source(held, sources)


def _names_without_source(held: HeldBlocks, sources: Mapping[str, str]) -> list[str]:
    loaded_ids = {id(held.tensor(local_name)) for local_name in sources}
    return sorted(held.names.name(local_name) for local_name in held if id(held.tensor(local_name)) not in loaded_ids)


def _match_stored_names(
    held: HeldBlocks, weights: WeightFiles, stored_names: Mapping[str, str], path: Path
) -> dict[str, str]:
    """Return {local name: name in the file} for this rank's tensors, in the order of the file.

    The two are matched through the tensor's *global* name, which it has in the whole model. For example, a rank's
    "experts.0.weight" may be the whole model's "experts.4.weight". A tied tensor has several global names.
    """
    weights.check_complete(path)
    local_names = _local_names_by_global_name(held)
    sources = {}
    first_sources: dict[torch.Tensor, str] = {}
    for global_name, stored_name in stored_names.items():
        if global_name not in local_names and not held.names.may_be_elsewhere(global_name):
            raise LayoutError(
                f"tensor {global_name!r} of {path} is not in the model; build the model that the run trained"
            )
        for local_name in local_names.get(global_name, ()):
            shape = held.whole_shape(local_name)
            if shape != weights.shape(stored_name):
                shapes = f"{list(weights.shape(stored_name))} in {path} and {list(shape)} in the model"
                raise LayoutError(f"tensor {global_name!r} is {shapes}; build the model that the run trained")
            first_source = first_sources.setdefault(held.tensor(local_name), stored_name)
            if first_source != stored_name:
                _check_equal(weights, first_source, stored_name, path)
            sources[local_name] = stored_name
    if not sources and held.is_trained:
        raise LayoutError(f"no tensor of {path} is in the model; {KEEP_NAMES}")
    return sources


def _check_equal(weights: WeightFiles, first: str, second: str, path: Path) -> None:
    """Raise LayoutError if two stored tensors that the model ties have different values."""
    if not torch.equal(weights.get_tensor(first), weights.get_tensor(second)):
        raise LayoutError(
            f"{first!r} and {second!r} differ in {path}, but are one tensor in the model; build it without tying them"
        )


def _local_names_by_global_name(held: HeldBlocks) -> dict[str, list[str]]:
    local_names = defaultdict(list)
    for local_name in held:
        global_name = held.names.name(local_name)
        for alias in held.names.tied_to(global_name) | {global_name}:
            local_names[alias].append(local_name)
    return local_names
