"""How the ranks find each other and check that they agree.

Uses one collective of torch.distributed when joining, and none later: each rank sends a few lines about itself. If a
rank cannot join, it sends its error, and all ranks raise that.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn

from atoll.errors import AtollError, ConfigError
from atoll.learner.pytorch.local_tensors import is_fsdp
from atoll.learner.pytorch.ranks.listener import Key, Listener, connect
from atoll.learner.pytorch.ranks.messages import Failed, Link

INFO_BYTES = 4096
TEXT_MAX = 600
MACHINE = "ATOLL_MACHINE"
"""Environment variable with a name for this machine, for ranks in containers that share no memory, and for tests."""
FSDP1 = "FullyShardedDataParallel"
Prepared = TypeVar("Prepared")


@dataclass(frozen=True, slots=True)
class Group:
    """The ranks of one learner."""

    group: Any
    """None: all ranks of torch.distributed."""
    rank: int
    count: int
    device: torch.device
    """Where this rank's tensors must be for a collective."""


def group_of(ranks: Any, model: Any = None) -> Group | None:
    """Return the ranks of this learner, or None if this process is the only one.

    ranks: a process group or a mesh of one dimension; None: all of torch.distributed. Raises ConfigError if it is
    neither, or does not contain this process.
    """
    if not dist.is_available() or not dist.is_initialized():
        if ranks is not None:
            raise ConfigError(
                "process_group= was given, but torch.distributed is not initialized; do that before atoll.join"
            )
        return None
    group = ranks.get_group() if hasattr(ranks, "get_group") and getattr(ranks, "ndim", 0) == 1 else ranks
    if group is not None and not isinstance(group, dist.ProcessGroup):
        raise ConfigError(f"process_group={type(ranks).__name__} must be a process group, or a mesh of one dimension")
    rank, count = dist.get_rank(group), dist.get_world_size(group)
    if rank < 0:
        raise ConfigError("process_group= is a group that this process is not in; give each process its own learner's")
    return Group(group, rank, count, collective_device(group, model)) if count > 1 else None


def collective_device(group: Any, model: Any) -> torch.device:
    """Return the CPU if the group serves it, otherwise the model's device.

    The backend's name does not tell: it is "undefined" after a plain `init_process_group()`. The current device is
    only the last resort, because without `set_device` it is GPU 0 on every rank.
    """
    served = [device.type for device in (group or dist.group.WORLD)._device_types]
    if not served or "cpu" in served:
        return torch.device("cpu")
    devices = (parameter.device for parameter in model.parameters()) if isinstance(model, nn.Module) else ()
    return next((device for device in devices if device.type in served), torch.device(served[0]))


class RankInfo(msgspec.Struct, frozen=True):
    """What a rank sends to the others."""

    host: str
    key: Key = Key()
    """How to connect to the leader."""
    failed: Failed | None = None
    model: str = ""
    optimizers: str = ""
    options: dict[str, str] = {}
    """Arguments of `join` that must agree. Empty ones are omitted."""


_read_info = msgspec.msgpack.Decoder(RankInfo).decode


def host_id() -> str:
    """Return an id that is equal for processes on the same kernel."""
    if MACHINE in os.environ:
        return os.environ[MACHINE]
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return platform.node()


def all_gather(group: Group, info: RankInfo) -> list[RankInfo]:
    """Return the info of every rank, in order."""
    data = msgspec.msgpack.encode(info)
    assert len(data) <= INFO_BYTES - 4
    device = group.device
    padded = len(data).to_bytes(4, "little") + data + bytes(INFO_BYTES - 4 - len(data))
    mine = torch.frombuffer(bytearray(padded), dtype=torch.uint8).to(device)
    all_infos = [torch.empty(INFO_BYTES, dtype=torch.uint8, device=device) for _ in range(group.count)]
    dist.all_gather(all_infos, mine, group=group.group)
    return [_info(found) for found in all_infos]


def _info(found: Tensor) -> RankInfo:
    data = found.cpu().numpy().tobytes()
    return _read_info(data[4 : 4 + int.from_bytes(data[:4], "little")])


def check_agreement(infos: Sequence[RankInfo]) -> None:
    """Raise the error of a rank that cannot join, or a ConfigError that names the difference between two ranks."""
    for rank, info in enumerate(infos):
        if info.failed is not None:
            raise info.failed.error(f"rank {rank}")
    first = infos[0]
    for rank, info in enumerate(infos):
        if info.model != first.model:
            raise ConfigError(
                f"rank 0 has a model of {first.model} and rank {rank} one of {info.model}; all ranks of a learner must "
                "hold the whole model, in replicas or sharded (pipeline stages are not supported)"
            )
        if info.optimizers != first.optimizers:
            raise ConfigError(
                f"rank 0 trains with {first.optimizers} and rank {rank} with {info.optimizers}; give all ranks the same"
            )
        for key in first.options.keys() & info.options.keys():
            if info.options[key] != first.options[key]:
                raise ConfigError(
                    f"{key}={first.options[key]!r} on rank 0 and {info.options[key]!r} on rank {rank}; ranks are one "
                    "learner: give the same on all, or JoinOptions(one_learner_per_rank=True)"
                )


def check_parallel(model: nn.Module) -> None:
    """Raise ConfigError for a wrapper that hides parameters."""
    for module in model.modules():
        if any(base.__name__ == FSDP1 for base in type(module).__mro__):
            raise ConfigError(f"{FSDP1} flattens parameters; shard with fully_shard (FSDP2) instead")


def counts_batch(model: nn.Module) -> bool:
    """Whether this rank's batch is its own. Under tensor parallelism all ranks of a mesh see the same one."""
    if any(map(is_fsdp, model.modules())):
        return True
    return all(place == 0 for p in _distributed(model)[:1] for place in p.device_mesh.get_coordinate() or ())


def _distributed(model: nn.Module) -> list[Any]:
    """Return the parameters that are DTensors."""
    return [p for p in model.parameters() if hasattr(p, "device_mesh")]


def ranks_with_own_data(model: nn.Module, count: int) -> int:
    """Return how many of `count` ranks read different rows: 1 under tensor parallelism, 0 if that is combined."""
    placements = [p.placements for p in _distributed(model)]
    if any(map(is_fsdp, model.modules())):
        # HSDP replicates along the first of its two dimensions. FSDP over tensor parallelism splits along it.
        fsdp_only = all(len(each) == 1 or (len(each) == 2 and each[0].is_replicate()) for each in placements)
        return count if fsdp_only else 0
    if any(len(each) > 1 for each in placements):
        return 0
    return 1 if placements else count


# ---------------------------------------------------------------- all of it


class Connections(NamedTuple):
    """Connections of this rank."""

    links: list[Link]
    """The leader's links to all others in order, or another rank's link to the leader."""
    blocks: list[Link]
    """Links for the blocks of ranks on other machines."""


def rendezvous(
    group: Group, prepare: Callable[[], Prepared], info_of: Callable[[Prepared], RankInfo]
) -> tuple[Prepared, Connections]:
    """Prepare this rank, check that all ranks could and agree, and connect them."""
    with ExitStack() as stack:
        listener = stack.enter_context(Listener()) if group.rank == 0 else None
        try:
            prepared = prepare()
        except AtollError as error:
            failed = Failed.of(error)
            all_gather(group, RankInfo(host_id(), failed=msgspec.structs.replace(failed, text=failed.text[:TEXT_MAX])))
            raise
        key = listener.key if listener else Key()
        infos = all_gather(group, msgspec.structs.replace(info_of(prepared), host=host_id(), key=key))
        check_agreement(infos)
        far = [rank for rank, info in enumerate(infos) if info.host != infos[0].host]
        key = infos[0].key
        if far:
            infos = all_gather(group, RankInfo("", key=listener.open_to_all() if listener else Key()))
            key = infos[0].key
        if listener is not None:
            return prepared, Connections(*listener.admit(group.count - 1, far))
        if group.rank not in far:
            return prepared, Connections([connect(key, group.rank)], [])
        return prepared, Connections(
            [connect(key, group.rank, far=True)], [connect(key, group.rank, far=True, blocks=True)]
        )
