"""The costs of a job within its site: bytes and sockets along the real routes, and the Python time of rank 0."""

from __future__ import annotations

import socket
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from itertools import product
from statistics import median

import numpy as np

from atoll.common.open_files_limit import raise_limit
from atoll.learner.driver import BoundaryStatus
from atoll.learner.model_fragments import LocalBuffers
from atoll.learner.ranks.blocks import Blocks, Share
from atoll.learner.ranks.leader import RankGroup, total_of
from atoll.learner.ranks.messages import CopyProgress, NextStep, RankSocket, RankStep, ReplicaSamples, frame_of
from atoll.learner.ranks.replica_check import VALUES, ReplicaCheck, encode_changes
from atoll.learner.ranks.routes import routes_of
from atoll.learner.ranks.union import Holding, assign_roles
from atoll.protocol.config import INTERVAL, RunConfig
from atoll.protocol.messages import SessionId
from atoll.protocol.shared_memory import plan_of
from atoll.tensors.layout import PAYLOAD_BYTES, Layout, make_layout
from benchmarks.speed.rehearsal.jobs import MACHINE_RANKS

CONFIG = RunConfig(run_id="rehearsal", fragments=INTERVAL, interval=INTERVAL)
TIMED_STEPS = 9


class Site:
    """The ranks of one learner."""

    def __init__(self, holdings: Sequence[Holding], config: RunConfig) -> None:
        self._roles = assign_roles(holdings)
        self._config = config
        self.layout: Layout = make_layout(self._roles[0].tensors, config.fragments)
        self._machines = [str(rank // MACHINE_RANKS) for rank in range(len(holdings))]
        self._routes = routes_of([role.blocks for role in self._roles], self._machines)

    def copies_sent(self, *, quantized: bool = False) -> list[float]:
        """Return the copies of the model that each machine sends to the others per round."""
        values = Counter(dict.fromkeys(self._machines, 0))
        for rank, (role, route) in enumerate(zip(self._roles, self._routes, strict=True)):
            if route.source is not None and self._machines[route.source] != self._machines[rank]:
                size = sum(block.region.size for block in role.blocks)
                downloads = 2 if quantized else 1  # With quantization, a rank also fetches the values that were sent.
                values[self._machines[route.source]] += size * downloads
                if any(block.uploads for block in role.blocks):
                    values[self._machines[rank]] += size
        return [count / sum(self.layout.fragment_sizes) for count in values.values()]

    def sockets(self) -> list[int]:
        """Return the connections of each rank to other ranks."""
        counts = []
        for route in self._routes:
            sources = 0 if route.source is None else 1
            counts.append(1 + sources + len(route.replicas) + len(route.served))
        return [counts[0] + len(counts) - 2, *counts[1:]]

    def host_bytes(self) -> int:
        """Return Atoll's memory on the machine of rank 0: the agent's, and each rank's anchors, uploads and inboxes."""
        shares = (Share(self.layout, role.blocks).own for role in self._roles[:MACHINE_RANKS])
        own = (plan_of(share, self._config).total_bytes + sum(share.payload_sizes("bf16")) for share in shares)
        return plan_of(self.layout, self._config).total_bytes + sum(own)

    def python_ms(self) -> tuple[float, float]:
        """Measure what the other ranks cost rank 0 and rank 1 in a step with a capture and an update.

        That leaves out the time in which bytes are copied, because the interpreter is free then.
        """
        return self._messages_ms() + self._views_ms(0), self._views_ms(1)

    def _messages_ms(self) -> float:
        raise_limit()
        frames = [self._step_frame(rank) for rank in range(1, len(self._roles))]
        times_s = []
        with ExitStack() as stack:
            pairs = [[stack.enter_context(closing(RankSocket(end))) for end in socket.socketpair()] for _ in frames]
            group = stack.enter_context(closing(RankGroup([ours for ours, _ in pairs])))
            for _ in range(TIMED_STEPS):
                for (_, theirs), frame in zip(pairs, frames, strict=True):
                    theirs.send_frame(frame)
                began_s = time.thread_time()
                steps = group.answers()
                check = ReplicaCheck()
                for rank, step in enumerate(steps, 1):
                    check.add(rank, step.progress.samples)
                total_of([(step.tokens, step.loss) for step in steps], [role.data_rank for role in self._roles[1:]])
                group.send(NextStep(BoundaryStatus(SessionId("site", 1), 1)))
                times_s.append(time.thread_time() - began_s)
        return 1e3 * median(times_s)

    def _step_frame(self, rank: int) -> bytes:
        names = {spec.name for spec in self.layout.fragments[-1].tensors}
        blocks = (block for block in self._roles[rank].blocks if block.is_replicated and block.name in names)
        changes = [(block, np.zeros(VALUES, np.float32)) for block in blocks]
        samples = [ReplicaSamples(1, encode_changes(changes))] if changes else []
        return frame_of([RankStep(4096, 2.0, True, False, CopyProgress(1, samples))])

    def _views_ms(self, rank: int) -> float:
        whole = np.empty(PAYLOAD_BYTES["bf16"] * max(self.layout.fragment_sizes), np.uint8)  # Its pages stay unused.
        buffers = LocalBuffers(self.layout, "bf16")
        served = [Blocks(Share(self.layout, blocks), "bf16", buffers) for blocks in self._routes[rank].served.values()]
        for _ in range(2):  # The first round fills caches.
            began_s = time.thread_time()
            for fragment, blocks in product(self.layout.fragments, served * 2):  # Each view is needed up and down.
                list(blocks.views(fragment.index, "bf16", whole, whole))
        return 1e3 * (time.thread_time() - began_s) / len(self.layout.fragments)
