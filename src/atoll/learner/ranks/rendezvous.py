"""How the ranks find each other and check that they agree.

A collective of the framework carries the address of rank 0. Everything else travels over Atoll's own links.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import msgspec

from atoll.common.open_files_limit import raise_limit
from atoll.errors import ConfigError
from atoll.learner.join import JoinArguments, Prepared
from atoll.learner.ranks.listener import Key, Listener, connect
from atoll.learner.ranks.messages import RankSocket

AllGather = Callable[[bytes], list[bytes]]
"""Returns the bytes of all ranks, in order. All pass the same number of bytes."""
INFO_BYTES = 4096
MACHINE = "ATOLL_MACHINE"
"""Environment variable with a name for this machine, for ranks in containers that share no memory, and for tests."""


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


def _gather(all_gather: AllGather, info: RankInfo) -> list[RankInfo]:
    """Return the info of every rank, in order."""
    data = msgspec.msgpack.encode(info)
    assert len(data) <= INFO_BYTES - 4
    padded = all_gather((len(data).to_bytes(4, "little") + data).ljust(INFO_BYTES, b"\0"))
    return [_read_info(each[4 : 4 + int.from_bytes(each[:4], "little")]) for each in padded]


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


def rendezvous(rank: int, all_gather: AllGather) -> Connections:
    """Connect the other ranks to rank 0."""
    with ExitStack() as stack:
        listener = stack.enter_context(Listener()) if rank == 0 else None
        infos = _gather(all_gather, RankInfo(host_id(), listener.key if listener else Key()))
        far = [other for other, info in enumerate(infos) if info.host != infos[0].host]
        if far:
            infos = _gather(all_gather, RankInfo("", listener.open_to_all() if listener else Key()))
        key = infos[0].key
        if listener is not None:
            raise_limit()  # it holds up to two sockets per rank
            return Connections(*listener.admit(len(infos) - 1, far))
        if rank not in far:
            return Connections([connect(key, rank)], {})
        return Connections([connect(key, rank, far=True)], {0: connect(key, rank, far=True, blocks=True)})
