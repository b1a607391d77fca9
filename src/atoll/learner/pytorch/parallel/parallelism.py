"""How the ranks divide a model: its pipeline stages, experts and tied tensors, as the script declares them."""

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

import torch.distributed as dist
from torch import nn

from atoll.common.worker_state import Place
from atoll.errors import ConfigError
from atoll.learner.pytorch.names import modules_of, refs_of
from atoll.learner.pytorch.parallel.declared import shard_of


class PipelineStages(nn.ModuleList):  # type: ignore[misc]
    """The pipeline stages of one rank."""


def module_of(model: Any) -> Any:
    """Return pipeline stages, or a list of their modules, as one module; anything else as it is."""
    parts = model if isinstance(model, list | tuple) else [model]
    modules = [part if isinstance(part, nn.Module) else getattr(part, "submod", None) for part in parts]
    are_modules = modules and all(isinstance(module, nn.Module) for module in modules)
    return PipelineStages(modules) if are_modules and not isinstance(model, nn.Module) else model


def process_group_of(argument: str, ranks: Any) -> Any:
    """Return the process group of a mesh of one dimension, or the group itself. None stands for all ranks.

    Raises ConfigError if it is neither, or does not contain this process.
    """
    if ranks is None:
        return None
    if not dist.is_available() or not dist.is_initialized():
        raise ConfigError(f"{argument}= was given, but torch.distributed is not initialized; do that before atoll.join")
    group = ranks.get_group() if hasattr(ranks, "get_group") and getattr(ranks, "ndim", 0) == 1 else ranks
    if group == dist.GroupMember.NON_GROUP_MEMBER:
        raise ConfigError(f"{argument}= is a group that this process is not in; give each process its own group")
    if not isinstance(group, dist.ProcessGroup):
        raise ConfigError(f"{argument}={type(ranks).__name__} must be a process group, or a mesh of one dimension")
    return group


def place_in(argument: str, ranks: Any) -> Place:
    """Return this process's position in a process group or a mesh of one dimension. None stands for all ranks."""
    group = process_group_of(argument, ranks)
    if not dist.is_available() or not dist.is_initialized():
        return Place()
    return Place(dist.get_rank(group), dist.get_world_size(group))


class GlobalNames:
    """Translates this rank's names into those of the whole model. The arguments are those of `atoll.join`."""

    def __init__(self, model: nn.Module, experts: Any = None, tied: Any = None) -> None:
        self._is_pipelined = isinstance(model, PipelineStages)
        self._tied = _check_mapping("tied", tied, '{"lm_head.weight": "embed.weight"}')
        if not all(isinstance(name, str) for name in self._tied.values()):
            raise ConfigError(f"tied={tied!r:.60} must map names of parameters to names of parameters")
        shards = {local: shard_of(ref.tensor) for local, ref in refs_of(model)}
        self._declared = {local: shard.name for local, shard in shards.items() if shard is not None}
        self._renumbered: dict[str, str] = {}
        """For each expert in a list: its prefix in the whole model, by its local prefix."""
        self._list_lengths: dict[str, int] = {}
        """Number of experts in each list of the whole model, by its prefix."""
        self._stacked: dict[str, Place] = {}
        """Prefixes of the tensors that continue on other ranks along their first dimension."""
        for pattern, ranks in _check_mapping("experts", experts, '{"*.experts": expert_group}').items():
            self._add_experts(model, pattern, place_in("experts", ranks))

    def _add_experts(self, model: nn.Module, pattern: str, place: Place) -> None:
        """Record the experts that match a pattern.

        Entries of a `ModuleList` are renumbered, and all others are stacked.
        """
        tensors = ((f"{name}.", None) for name, _ in refs_of(model))
        for prefix, module in (*modules_of(model), *tensors):
            prefix = self._without_pipeline_index(prefix)
            if not _matches(prefix[:-1], pattern) or self._is_expert(prefix):
                continue
            if isinstance(module, nn.ModuleList):
                first = place.rank * len(module)
                self._list_lengths[prefix] = place.ranks * len(module)
                for index in range(len(module)):
                    self._renumbered[f"{prefix}{index}."] = f"{prefix}{first + index}."
            else:
                self._stacked[prefix] = place

    @property
    def tied_names(self) -> set[str]:
        """All names in `tied`."""
        return {*self._tied, *self._tied.values()}

    def may_be_elsewhere(self, name: str) -> bool:
        """Whether a tensor that this rank lacks may belong to another pipeline stage, or another rank's expert."""
        prefix = _prefix_in(self._list_lengths, name)
        if prefix is None:
            return self._is_pipelined
        index = name[len(prefix) :].partition(".")[0]
        return index.isdecimal() and int(index) < self._list_lengths[prefix]

    def _without_pipeline_index(self, local: str) -> str:
        """Remove the leading index that `PipelineStages` adds to a name."""
        return local.partition(".")[2] if self._is_pipelined else local

    def name(self, local: str) -> str:
        """Return a tensor's name in the whole model."""
        name = self._declared.get(local) or self._without_pipeline_index(local)
        prefix = _prefix_in(self._renumbered, name)
        return name if prefix is None else self._renumbered[prefix] + name[len(prefix) :]

    def tied_to(self, name: str) -> set[str]:
        """Return all names of a tensor that the script has declared in `tied`; empty for any other tensor."""
        target = self._tied.get(name, name)
        sources = {source for source, other in self._tied.items() if other == target}
        return sources | {target} if sources else set()

    def stack_of(self, local: str) -> Place:
        """Return this rank's position among the ranks whose tensors of this name are concatenated as experts."""
        prefix = _prefix_in(self._stacked, self._without_pipeline_index(local))
        return Place() if prefix is None else self._stacked[prefix]

    def _is_expert(self, name: str) -> bool:
        """Whether the script has declared this name, without its pipeline index, to belong to an expert."""
        return any(_prefix_in(prefixes, name) is not None for prefixes in (self._renumbered, self._stacked))


def _check_mapping(argument: str, given: Any, example: str) -> Mapping[str, Any]:
    if given is not None and not (isinstance(given, Mapping) and all(isinstance(name, str) for name in given)):
        raise ConfigError(f"{argument}={given!r:.60} must be a dictionary, such as {example}")
    return given or {}


def _matches(name: str, pattern: str) -> bool:
    """Whether a name matches. "*.experts" matches "experts" too, but not "shared_experts"."""
    return fnmatchcase(name, pattern) or fnmatchcase(f".{name}", pattern)


def _prefix_in(prefixes: Mapping[str, Any], name: str) -> str | None:
    """Return the shortest prefix of a name that is among `prefixes`: for "a.b", one of "a." and "a.b."."""
    if not prefixes:
        return None
    prefix = ""
    for part in name.split("."):
        prefix += f"{part}."
        if prefix in prefixes:
            return prefix
    return None
