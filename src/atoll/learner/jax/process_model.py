"""Makes the processes of `jax.distributed` the ranks of one learner."""

import os
from collections.abc import Mapping, Sequence

import jax
import numpy as np
from jax.experimental import multihost_utils

from atoll.common.host.jax_hosts import find_jax_hosts
from atoll.learner.arguments import SCRIPT_OPTIMIZER, JoinArguments
from atoll.learner.exchange.action_executor import PendingConstants, PendingCopy, no_constants
from atoll.learner.exchange.driver import Rank
from atoll.learner.jax.backend import JaxBackend
from atoll.learner.jax.background_copies import BackgroundCopies
from atoll.learner.join import prepare_process
from atoll.learner.machine.events import ModelAction
from atoll.learner.notes import note
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.follower import FollowerRank
from atoll.learner.ranks.leader import LeaderRank
from atoll.learner.ranks.model import PendingSamples
from atoll.learner.ranks.remote_ranks import RemoteBlocks
from atoll.learner.ranks.rendezvous import Connections
from atoll.learner.ranks.replica_copies import fragments_of_rank
from atoll.learner.ranks.shared_buffers import ReplicaLinks
from atoll.learner.ranks.union import Holding
from atoll.protocol.config import RunConfig
from atoll.protocol.plan import Plan
from atoll.protocol.site_link.shared_memory import SharedMemory


class ProcessModel:
    """The `RankModel` of JAX: the shards on this process's devices."""

    share: Share
    traits = SCRIPT_OPTIMIZER

    def __init__(self, backend: JaxBackend) -> None:
        self.backend = backend
        data_place = (jax.process_index(), jax.process_count())
        self.holding = Holding(backend.specs(), backend.blocks(), data_place=data_place)

    def attach(
        self,
        share: Share,
        settings: RunConfig,
        plan: Plan,
        memory: SharedMemory | RemoteBlocks | None,
        constants: Mapping[str, bytes],
        *,
        leads: bool,
        replicas: ReplicaLinks | None,
    ) -> None:
        self.share = share
        fast = BackgroundCopies(self.backend, settings.payload)
        self._fragments = fragments_of_rank(self.backend, share, settings, memory, replicas, fast)

    def begin(self, action: ModelAction) -> PendingCopy:
        return self._fragments.begin(action)

    def read_constants(self) -> PendingConstants:
        return no_constants

    def sample(self, keys: Sequence[str], count: int) -> PendingSamples:
        samples = [self.backend.sample(key, count) for key in keys]
        return lambda: jax.device_get(samples)


def join_together(backend: JaxBackend, arguments: JoinArguments) -> Rank:
    """Join as one learner. Call it in all processes."""
    prepare_process()
    rank = jax.process_index()
    connections = Connections(rank, all_gather)
    if rank == 0 and len(set(connections.machines)) > 1 and find_jax_hosts(os.environ) is None:
        note(
            "Atoll cannot restart this site's hosts together; unless your scheduler does, set JAX_COORDINATOR_IP, "
            "JAX_COORDINATOR_PORT, NNODES and NODE_RANK for `atoll run` on each host (docs/guide/jax.md)"
        )
    rank_class = LeaderRank if rank == 0 else FollowerRank
    return rank_class(lambda: ProcessModel(backend), arguments, connections)


def all_gather(data: bytes) -> list[bytes]:
    """Return the data of every process, in order. All must have the same length."""
    with jax.set_mesh(None):
        rows = multihost_utils.process_allgather(np.frombuffer(data, dtype=np.uint8))
        return [row.tobytes() for row in rows]
