"""The load that a job puts on the syncer's threads, cores, links and memory, with its real layout and placement."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache, partial
from typing import NamedTuple

import numpy as np

from atoll.agent.transfer.client import shards_by_process
from atoll.method.bands import estimate_band_cost
from atoll.protocol.config import INTERVAL, SECOND_NS
from atoll.syncer.machine.lifecycle.checkpoints import STATE_BYTES, WAIT_MAX_NS, wait_ns
from atoll.syncer.workers.placement import Placement, shard_count
from atoll.tensors.bits import PLAIN
from atoll.tensors.layout import Layout, fragments_of, make_layout
from atoll.tensors.shard_parts import parts_of
from benchmarks.conditions import model_bytes
from benchmarks.speed.rehearsal.costs import Costs
from benchmarks.speed.rehearsal.jobs import MODELS, tensors_of

SITE_CORES = 64
LINK_BYTES_PER_S = 100e9 / 8
"""The link of each of the syncer's machines."""
TRANSFER_SHARE_MAX = 0.5
"""Share of the cores that transfers get while they compete with a merge."""


class Job(NamedTuple):
    """A model, its equal sites, and the syncer's equal machines."""

    model: str
    step_s: float
    sites: int
    machines: int
    cores: int
    memory_gb: int
    bits: int = PLAIN
    websocket: bool = False
    link_gbit_per_s: float = 100.0
    """The link of each site."""


@cache
def default_layout(model: str, machines: int = 1, sites: int = 1, bits: int = PLAIN) -> tuple[Layout, int]:
    """Return the layout and the number of shards that a syncer chooses by itself."""
    tensors = tensors_of(MODELS[model])
    shards = shard_count(sum(tensor.size for tensor in tensors), machines, sites)
    fragments = fragments_of(tensors, INTERVAL, shards, may_quantize=bits != PLAIN)
    return make_layout(tensors, fragments), shards


class Load:
    """Computes how long a job's transfers and merges take. All processes of a machine share its cores and its link."""

    def __init__(self, job: Job, costs: Costs) -> None:
        self._job = job
        self._costs = costs
        self.layout, self.shards = default_layout(job.model, job.machines, job.sites, job.bits)
        self.placements = [Placement(self.shards, job.cores, job.machines, number) for number in range(job.machines)]
        self.wire_bytes = model_bytes(self.layout, job.bits)
        self._sizes = np.array([[part.size for part in row] for row in parts_of(self.layout, self.shards)])
        """Values by shard and fragment."""
        self._by_machine = self._grouped(placement.shards for placement in self.placements)
        self._by_worker = self._grouped(worker for placement in self.placements for worker in placement.workers)
        self._band_cost = cache(partial(estimate_band_cost, self.layout))

    def _grouped(self, groups: Iterable[Sequence[int]]) -> np.ndarray:
        """Return the values by group of shards and by fragment."""
        return np.array([self._sizes[list(shards)].sum(axis=0) for shards in groups])

    @property
    def _relay_ns(self) -> float:
        """The relay's CPU time for one parameter that goes up and comes down."""
        per_byte_ns = self._costs.websocket_ns if self._job.websocket else self._costs.relay_ns
        return per_byte_ns * 2 * self.wire_bytes / self.layout.size

    @property
    def worker_ns(self) -> float:
        """Time per round for the busiest worker. Its relay counts in full, as if it never released the GIL."""
        per_value_ns = self._costs.transfer(self._job.bits).shard_serial_ns + self._relay_ns
        return self._job.sites * per_value_ns * _limiting_values(self._by_worker)

    @property
    def _transfer_cpu_ns(self) -> float:
        """CPU time per round that all transfers take on the busiest machine."""
        per_value_ns = self._costs.transfer(self._job.bits).shard_ns + self._relay_ns
        return self._job.sites * per_value_ns * _limiting_values(self._by_machine)

    @property
    def cores_ns(self) -> float:
        """Time per round in which transfers fill their share of a machine's cores."""
        return self._transfer_cpu_ns / (TRANSFER_SHARE_MAX * self._job.cores)

    def transfer_ns(self) -> float:
        """Return the time in which all sites can exchange the whole model."""
        job = self._job
        transfer = self._costs.transfer(job.bits)
        by_process = self._grouped(shards_by_process(self.layout.size, self.shards, SITE_CORES))
        agent_ns = transfer.agent_serial_ns + (self._relay_ns if job.websocket else 0)
        pool_ns = (transfer.shard_ns - transfer.shard_serial_ns) / self.placements[0].threads_per_shard
        machine_bytes = job.sites * self.wire_bytes * _largest_parts(self._by_machine) / self.layout.size
        return max(
            agent_ns * _limiting_values(by_process),
            self.worker_ns,
            job.sites * pool_ns * _limiting_values(self._sizes),
            self.cores_ns,
            machine_bytes / LINK_BYTES_PER_S * SECOND_NS,
            8 * self.wire_bytes / job.link_gbit_per_s,
        )

    def _background_cores(self, round_ns: float) -> float:
        """Return the cores of a machine that transfers and checkpoints keep busy."""
        checkpoint_bytes = STATE_BYTES * self.layout.size
        checkpoint_ns = self._costs.file_ns * checkpoint_bytes / self._job.machines
        return self._transfer_cpu_ns / round_ns + checkpoint_ns / wait_ns(checkpoint_bytes, uptime_ns=WAIT_MAX_NS)

    def _speedup(self, round_ns: float) -> float:
        """Return how much faster than one core the syncer merges. Its slowest shard or machine decides."""
        cores = self._job.cores
        free_cores = max(cores - self._background_cores(round_ns), (1 - TRANSFER_SHARE_MAX) * cores)
        per_thread = _largest_parts(self._sizes) / self.placements[0].threads_per_shard
        per_core = _largest_parts(self._by_machine) / free_cores
        return self.layout.size / max(per_thread, per_core)

    @property
    def _merge_cpu_ns(self) -> float:
        per_value_ns = self._costs.merge_per_value_ns(self._job.sites, self._job.bits)
        return per_value_ns * self.layout.size / len(self.layout.fragments)

    def merge_ns(self, round_ns: float) -> float:
        """Return the duration of one merge without its bands, if a round takes this long."""
        return self._merge_cpu_ns / self._speedup(round_ns)

    def bands_ns(self, band_rows: int, round_ns: float) -> float:
        """Return the duration of one merge's orthogonalization."""
        return self._costs.work_ns * self._band_cost(band_rows).span(self._speedup(round_ns))

    def busy_cores(self, band_rows: int, round_ns: float) -> float:
        """Return the mean number of busy cores on each machine."""
        merge_ns = self._merge_cpu_ns + self._costs.work_ns * self._band_cost(band_rows).per_merge
        merging_cores = len(self.layout.fragments) * merge_ns / round_ns / self._job.machines
        return merging_cores + self._background_cores(round_ns)


def _limiting_values(sizes: np.ndarray) -> float:
    """Return the values per round that limit some hosts, given their values by host and fragment.

    Each host has its own share to move. And downloads, which are half of the work, go one fragment at a time.
    """
    return float(max(sizes.sum(axis=1).max(), _largest_parts(sizes) / 2))


def _largest_parts(sizes: np.ndarray) -> int:
    """Return the sum of the largest part of each fragment."""
    return int(sizes.max(axis=0).sum())
