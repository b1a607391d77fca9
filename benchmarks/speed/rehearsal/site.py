"""The costs of a job within its site: bytes, sockets and Python time along the real routes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import product

import numpy as np

from atoll.learner.exchange.model_fragments import LocalBuffers
from atoll.learner.ranks.blocks import Blocks, Share
from atoll.learner.ranks.machine_memory import bytes_by_machine
from atoll.learner.ranks.routes import routes_of, sent_values
from atoll.learner.ranks.union import Holding, assign_roles
from atoll.protocol.config import INTERVAL, RunConfig
from atoll.tensors.layout import PAYLOAD_BYTES, Layout, make_layout
from benchmarks.speed.rehearsal.jobs import MACHINE_RANKS

CONFIG = RunConfig(run_id="rehearsal", fragments=INTERVAL, interval=INTERVAL)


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
        blocks = [role.blocks for role in self._roles]
        values = sent_values(self._routes, blocks, self._machines, is_quantized=quantized)
        return [count / sum(self.layout.fragment_sizes) for count in values.values()]

    def sockets(self) -> list[int]:
        """Return each rank's connections for blocks to other machines."""
        return [(route.source is not None) + len(route.replicas) + len(route.served) for route in self._routes]

    def host_bytes(self) -> int:
        """Return Atoll's memory on the machine of rank 0, as `join` states it."""
        blocks = [role.blocks for role in self._roles]
        return bytes_by_machine(self.layout, self._config, self._routes, blocks, self._machines)[self._machines[0]]

    def serving_ms(self) -> float:
        """Measure what the blocks of other machines cost rank 1 in a step with a capture and an update.

        That leaves out the time in which bytes are copied, because the interpreter is free then.
        """
        whole = np.empty(PAYLOAD_BYTES["bf16"] * max(self.layout.fragment_sizes), np.uint8)  # Its pages stay unused.
        buffers = LocalBuffers(self.layout, "bf16")
        served = [Blocks(Share(self.layout, blocks), "bf16", buffers) for blocks in self._routes[1].served.values()]
        for _ in range(2):  # The first round fills caches.
            began_s = time.thread_time()
            for fragment, blocks in product(self.layout.fragments, served * 2):  # Each view is needed up and down.
                list(blocks.views(fragment.index, "bf16", whole, whole))
        return 1e3 * (time.thread_time() - began_s) / len(self.layout.fragments)
