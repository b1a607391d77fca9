"""How the ranks find each other and check that they agree.

A collective of the framework carries their addresses. Everything else travels over Atoll's own links.
"""

import logging
import os
import platform
from collections.abc import Sequence
from pathlib import Path

import msgspec

from atoll.common.host.control_groups import PROC, lines_of
from atoll.common.host.disk_space import temporary_folder
from atoll.common.host.open_files_limit import raise_limit
from atoll.common.units import format_quantity
from atoll.errors import ConfigError, JoinError
from atoll.learner.arguments import JoinArguments
from atoll.learner.exchange.model_fragments import TransferBuffers
from atoll.learner.join import PreparedJoin
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.listener import FAR_REMEDY, MACHINE, Channel, Listener, RankAddress, connect
from atoll.learner.ranks.messages import RankSocket
from atoll.learner.ranks.network_probe import answer_probes, measure_bytes_per_s, receivers_of
from atoll.learner.ranks.regions import Block
from atoll.learner.ranks.relay import ForwardingRelay, Relay, parents_of
from atoll.learner.ranks.remote_ranks import RemoteBlocks, serve
from atoll.learner.ranks.routes import BlockRoute
from atoll.learner.ranks.shared_buffers import LinksToSecondaries, LinkToPrimary, ReplicaLinks
from atoll.learner.recipe_share import AllGather
from atoll.protocol.site_link.frames import LinkLostError
from atoll.tensors.layout import Layout

_log = logging.getLogger("atoll")
TREE_CHANNELS = (Channel.STEPS, Channel.BACKGROUND, Channel.FEEDS)
INFO_BYTES = 4096


class RankInfo(msgspec.Struct, frozen=True):
    """What a rank sends to the others."""

    host: str
    key: RankAddress = RankAddress()
    """How to connect to it."""


def host_id() -> str:
    """Return an id that is equal for processes that can reach each other's Unix sockets, and so share memory.

    Containers on one host have the same kernel, but usually other host names or temporary folders.
    """
    if MACHINE in os.environ:
        return os.environ[MACHINE]
    boot_id = "".join(lines_of(PROC / "sys/kernel/random/boot_id"))
    volume = _mount_point(temporary_folder()).stat()
    return f"{boot_id} {platform.node()} {volume.st_dev} {volume.st_ino}"


def _mount_point(folder: Path) -> Path:
    """Return the root of a folder's volume. Ranks with a TMPDIR each can still see all of these."""
    resolved = folder.resolve()
    return next(path for path in (resolved, *resolved.parents) if os.path.ismount(path))


def _gather(all_gather: AllGather, info: RankInfo) -> list[RankInfo]:
    """Return the info of every rank, in order."""
    message = msgspec.json.encode(info)
    assert len(message) <= INFO_BYTES
    messages = all_gather(message.ljust(INFO_BYTES))
    return [msgspec.json.decode(padded, type=RankInfo) for padded in messages]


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
    """The links of one rank. `machine` defaults to `host_id()`.

    Creating it connects all ranks directly to rank 0, which assigns their roles. `use_trees` then switches to relays.
    """

    def __init__(self, rank: int, all_gather: AllGather, machine: str | None = None) -> None:
        self.rank = rank
        self.links: dict[int, RankSocket] = {}
        """By rank: rank 0's links to the others, or another rank's one link toward rank 0."""
        self.background_links: dict[int, RankSocket] = {}
        """Like `links`, in the background tree. Set by `use_trees`."""
        self.feed_links: dict[int, RankSocket] = {}
        """Like `links`, in the tree for waiting readers. Set by `use_trees`."""
        self.remote: RemoteBlocks | None = None
        """Set by `open_route`, unless this rank is on the agent's machine or is a secondary."""
        self.replicas: ReplicaLinks | None = None
        """Set by `open_route` if this rank has replicas on its machine."""
        self.network_bytes_per_s = 0
        """On rank 0: the measured rate from its machine to the others; 0 if there are none."""
        self._listener = Listener()
        self._trees: dict[Channel, dict[int, RankSocket]] = {channel: {} for channel in TREE_CHANNELS}
        """In each tree, the links to this rank's parent and children."""
        self._relays: list[Relay] = []
        self._block_links: list[RankSocket] = []
        self._served: dict[RankSocket, tuple[Block, ...]] = {}
        try:
            self._infos = self._exchange_addresses(all_gather, machine or host_id())
            self.machines = [info.host for info in self._infos]
            self.is_first_follower_here = self.machines[rank] not in self.machines[1:rank]
            """Whether this rank logs the waits of its machine, so that not every rank does."""
            self._parents = parents_of(self.machines)
            self._connect_to_leader()
            self._measure_network()
            for channel in self._trees:
                self._open_tree(channel)
        except BaseException:
            self.close()
            raise

    def _exchange_addresses(self, all_gather: AllGather, machine: str) -> list[RankInfo]:
        """Return how to reach each rank. On several machines, rank 0 chooses the network, and the others follow."""
        raise_limit()  # Rank 0 holds a socket for each rank.
        self._listener.open_locally()
        infos = _gather(all_gather, RankInfo(machine, self._listener.key))
        if all(info.host == machine for info in infos):
            return infos
        if self.rank == 0:
            self._listener.open_to_all(os.environ.get("MASTER_ADDR") or os.environ.get("JAX_COORDINATOR_IP") or None)
        first = _gather(all_gather, RankInfo(machine, self._listener.key))[0]
        if self.rank:
            self._listener.open_to_all(first.key.host)
        return _gather(all_gather, RankInfo(machine, self._listener.key))

    def _children(self) -> list[int]:
        return [child for child, parent in self._parents.items() if parent == self.rank]

    def _connect_to_leader(self) -> None:
        if self.rank == 0:
            others = range(1, len(self._infos))
            self.links = dict(zip(others, self._listener.admit(others, Channel.STEPS), strict=True))
        else:
            self.links = {0: self._connect(0, Channel.STEPS)}

    def _connect(self, other: int, channel: Channel) -> RankSocket:
        is_far = self.machines[self.rank] != self.machines[other]
        return connect(self._infos[other].key, self.rank, other, channel, far=is_far)

    def _measure_network(self) -> None:
        """Time a transfer from rank 0 to other machines. Raises JoinError."""
        receivers = receivers_of(self.machines)
        try:
            if self.rank in receivers:
                answer_probes(self.links[0])
            elif self.rank == 0 and receivers:
                self.network_bytes_per_s = measure_bytes_per_s([self.links[rank] for rank in receivers])
                _log.warning(
                    "this site's machines exchange the model over the network of %s, at %s; NCCL_SOCKET_IFNAME "
                    "selects it",
                    self._listener.key.host,
                    format_quantity(self.network_bytes_per_s, "rate"),
                )
        except LinkLostError as error:
            raise JoinError(f"a transfer between this learner's machines failed ({error}); {FAR_REMEDY}") from error

    def _open_tree(self, channel: Channel) -> None:
        """Connect to this rank's parent and children, unless there is such a link already."""
        tree = self._trees[channel]
        existing = self.links if channel is Channel.STEPS else {}
        if self.rank:
            parent = self._parents[self.rank]
            tree[parent] = existing[parent] if parent in existing else self._connect(parent, channel)
        tree.update((child, existing[child]) for child in self._children() if child in existing)
        missing = [child for child in self._children() if child not in existing]
        tree.update(zip(missing, self._listener.admit(missing, channel), strict=True))

    def use_trees(self) -> None:
        """Replace `links` with those of the tree for steps, and set those of the other trees."""
        for rank, link in self.links.items():
            if rank not in self._trees[Channel.STEPS]:
                link.close()
        self.links = self._start_relay(Relay, self._trees[Channel.STEPS])
        self.background_links = self._start_relay(Relay, self._trees[Channel.BACKGROUND])
        self.feed_links = self._start_relay(ForwardingRelay, self._trees[Channel.FEEDS])

    def _start_relay(self, kind: type[Relay], tree: dict[int, RankSocket]) -> dict[int, RankSocket]:
        """Start this rank's relay if it needs one, and return the links that the rank itself uses."""
        children = {child: tree[child] for child in self._children()}
        if not self.rank or not children:
            return tree
        parent = self._parents[self.rank]
        relay = kind(self.rank, parent, tree[parent], children)
        relay.start()
        self._relays.append(relay)
        return {parent: relay.own_link}

    def open_route(self, route: BlockRoute) -> None:
        """Open the links for blocks, and stop listening. Raises JoinError."""
        supplier = route.source if route.primary is None else route.primary
        if supplier is not None:
            self._block_links.append(self._connect(supplier, Channel.BLOCKS))
        callers = [*route.replicas, *route.served, *route.secondaries]
        admitted = dict(zip(callers, self._listener.admit(callers, Channel.BLOCKS), strict=True))
        self._block_links += admitted.values()
        self._listener.close()
        self._served = {admitted[rank]: blocks for rank, blocks in route.served.items()}
        if route.source is not None:
            self.remote = RemoteBlocks(self._block_links[0], [admitted[rank] for rank in route.replicas])
        if route.primary is not None:
            self.replicas = LinkToPrimary(route.primary, self._block_links[0])
        elif route.secondaries:
            self.replicas = LinksToSecondaries({rank: admitted[rank] for rank in route.secondaries})

    def serve(self, layout: Layout, payload: str, memory: TransferBuffers) -> None:
        """Start copying between the agent's memory and the remote ranks that this rank serves."""
        serve({link: Share(layout, blocks) for link, blocks in self._served.items()}, payload, memory)

    def close(self) -> None:
        """Close all links, which ends the ranks at their other ends."""
        self._listener.close()
        for relay in self._relays:
            relay.close()
        if self.replicas is not None:
            self.replicas.close()
        tree_links = [link for tree in self._trees.values() for link in tree.values()]
        for link in (*self.links.values(), *tree_links, *self._block_links):
            link.close()
