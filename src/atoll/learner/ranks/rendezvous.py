"""How the ranks find each other and check that they agree.

A collective of the framework carries their addresses. Everything else travels over Atoll's own links.
"""

from __future__ import annotations

import logging
import os
import platform
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from atoll.common.open_files_limit import raise_limit
from atoll.errors import ConfigError
from atoll.learner.arguments import JoinArguments
from atoll.learner.join import PreparedJoin
from atoll.learner.model_fragments import TransferBuffers
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.listener import Listener, RankAddress, connect
from atoll.learner.ranks.messages import RankSocket
from atoll.learner.ranks.regions import Block
from atoll.learner.ranks.remote_ranks import RemoteBlocks, serve
from atoll.learner.ranks.routes import BlockRoute
from atoll.tensors.layout import Layout

_log = logging.getLogger("atoll")
AllGather = Callable[[bytes], list[bytes]]
"""Returns the bytes of all ranks, in order. All pass the same number of bytes."""
INFO_BYTES = 4096
LENGTH_BYTES = 4
MACHINE = "ATOLL_MACHINE"
"""Environment variable with a name for this machine, for ranks in containers that share no memory, and for tests."""


class RankInfo(msgspec.Struct, frozen=True):
    """What a rank sends to the others."""

    host: str
    key: RankAddress = RankAddress()
    """How to connect to it."""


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
    message = len(data).to_bytes(LENGTH_BYTES, "little") + data
    assert len(message) <= INFO_BYTES
    messages = all_gather(message.ljust(INFO_BYTES, b"\0"))
    return [_decode_padded(padded) for padded in messages]


def _decode_padded(message: bytes) -> RankInfo:
    length = int.from_bytes(message[:LENGTH_BYTES], "little")
    return _read_info(message[LENGTH_BYTES : LENGTH_BYTES + length])


def common_options(prepared: PreparedJoin, arguments: JoinArguments) -> dict[str, str]:
    """Return the arguments of `join` that must agree between the ranks that pass them."""
    name = arguments.name or os.environ.get("ATOLL_NAME")
    options = {"address": prepared.setup.address}
    if name:
        options["name"] = name
    return options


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


class Connections:
    """The links of one rank. Creating it connects the other ranks to rank 0. `machine` defaults to `host_id()`."""

    def __init__(self, rank: int, all_gather: AllGather, machine: str | None = None) -> None:
        self._rank = rank
        self._listener = Listener()
        self._block_links: list[RankSocket] = []
        self._served: dict[RankSocket, tuple[Block, ...]] = {}
        self.remote: RemoteBlocks | None = None
        """Set by `open_route`, unless this rank is on the agent's machine."""
        try:
            self._infos = self._exchange_addresses(all_gather, machine or host_id())
            self.machines = [info.host for info in self._infos]
            self.is_first_follower_here = self.machines[rank] not in self.machines[1:rank]
            """Whether this rank logs the waits of its machine, so that not every rank does."""
            self.links = self._connect_to_leader()
            """The leader's links to all others in order, or another rank's link to the leader."""
        except BaseException:
            self._listener.close()
            raise

    def _exchange_addresses(self, all_gather: AllGather, machine: str) -> list[RankInfo]:
        """Return how to reach each rank. On several machines, rank 0 chooses the network, and the others follow."""
        raise_limit()  # Rank 0 holds a socket for each rank.
        if self._rank == 0:
            self._listener.open_locally()
        infos = _gather(all_gather, RankInfo(machine, self._listener.key))
        if all(info.host == machine for info in infos):
            return infos
        if self._rank == 0:
            self._listener.open_to_all(os.environ.get("MASTER_ADDR") or os.environ.get("JAX_COORDINATOR_IP") or None)
            _log.warning(
                "this site's machines exchange the model over the network of %s; NCCL_SOCKET_IFNAME selects it",
                self._listener.key.host,
            )
        first = _gather(all_gather, RankInfo(machine, self._listener.key))[0]
        if self._rank:
            self._listener.open_to_all(first.key.host)
        return _gather(all_gather, RankInfo(machine, self._listener.key))

    def _connect_to_leader(self) -> list[RankSocket]:
        if self._rank == 0:
            return self._listener.admit(range(1, len(self._infos)))
        is_far = self.machines[self._rank] != self.machines[0]
        return [connect(self._infos[0].key, self._rank, 0, far=is_far)]

    def open_route(self, route: BlockRoute) -> None:
        """Open the links for blocks, and stop listening. Raises JoinError."""
        if route.source is not None:
            self._block_links.append(connect(self._infos[route.source].key, self._rank, route.source, far=True))
        admitted = self._listener.admit([*route.replicas, *route.served])
        self._block_links += admitted
        self._listener.close()
        if route.source is None:
            self._served = dict(zip(admitted, route.served.values(), strict=True))
        else:
            self.remote = RemoteBlocks(self._block_links[0], admitted)

    def serve(self, layout: Layout, payload: str, memory: TransferBuffers) -> None:
        """Start copying between the agent's memory and the remote ranks that this rank serves."""
        serve({link: Share(layout, blocks) for link, blocks in self._served.items()}, payload, memory)

    def close(self) -> None:
        """Close all links, which ends the ranks at their other ends."""
        self._listener.close()
        for link in (*self.links, *self._block_links):
            link.close()
