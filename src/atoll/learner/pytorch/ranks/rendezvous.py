"""How the ranks find each other and check that they agree.

A collective of torch.distributed carries the address of rank 0. Everything else travels over Atoll's own links.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn

from atoll.errors import ConfigError
from atoll.learner.join import JoinArguments, Prepared
from atoll.learner.pytorch.parallelism import place_in, process_group_of
from atoll.learner.pytorch.ranks.listener import Key, Listener, connect
from atoll.learner.pytorch.ranks.messages import RankSocket

INFO_BYTES = 4096
MACHINE = "ATOLL_MACHINE"
"""Environment variable with a name for this machine, for ranks in containers that share no memory, and for tests."""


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
    group = process_group_of("process_group", ranks)
    rank, count = place_in("process_group", group)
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


def common_options(prepared: Prepared, arguments: JoinArguments) -> dict[str, str]:
    """Return the arguments of `join` that must agree between the ranks that pass them."""
    name = arguments.name or os.environ.get("ATOLL_NAME")
    return {"address": prepared.setup.address} | ({"name": name} if name else {})


def check_agreement(options: Sequence[dict[str, str]]) -> None:
    """Raise a ConfigError that names the difference between the `common_options` of two ranks."""
    first = options[0]
    for rank, other in enumerate(options):
        for key in first.keys() & other.keys():
            if other[key] != first[key]:
                raise ConfigError(
                    f"{key}={first[key]!r} on rank 0 and {other[key]!r} on rank {rank}; ranks are one "
                    "learner: give the same on all, or JoinOptions(one_learner_per_rank=True)"
                )


class Connections(NamedTuple):
    """Connections of this rank."""

    links: list[RankSocket]
    """The leader's links to all others in order, or another rank's link to the leader."""
    far: dict[int, RankSocket]
    """Links for blocks that cross between machines, by the rank at their other end."""


def rendezvous(group: Group) -> Connections:
    """Connect the other ranks to rank 0."""
    with ExitStack() as stack:
        listener = stack.enter_context(Listener()) if group.rank == 0 else None
        infos = all_gather(group, RankInfo(host_id(), listener.key if listener else Key()))
        far = [rank for rank, info in enumerate(infos) if info.host != infos[0].host]
        if far:
            infos = all_gather(group, RankInfo("", listener.open_to_all() if listener else Key()))
        key = infos[0].key
        if listener is not None:
            return Connections(*listener.admit(group.count - 1, far))
        if group.rank not in far:
            return Connections([connect(key, group.rank)], {})
        return Connections([connect(key, group.rank, far=True)], {0: connect(key, group.rank, far=True, blocks=True)})
