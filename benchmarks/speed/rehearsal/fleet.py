"""Runs the real state machines on a real layout, in virtual time, at the speed that the CPU costs allow."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from statistics import fmean

from atoll.protocol.config import INTERVAL, STRETCH_MAX, downloads_max_of
from atoll.storage.tape.records import SlotLine, TrafficLine
from atoll.syncer.machine.lifecycle.checkpoints import STATE_BYTES
from atoll.syncer.memory_budget import memory_for_contributions, needed_memory_bytes
from atoll.tensors.bits import PLAIN
from benchmarks.conditions import FAR, model_bytes
from benchmarks.speed.rehearsal.costs import Costs
from benchmarks.speed.rehearsal.load import Job, Load
from benchmarks.speed.rehearsal.site import CONFIG
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World

SITE_NETWORK_BYTES_PER_S = 25e9 / 8
SETTLE_ROUNDS = 6
RESTART_NS = 5 * S
LIMIT_S = 100_000
STORE_BYTES_PER_S = 2e9
"""The rate at which each machine reads its checkpoint."""


class Fleet(World):
    """Equal sites. The simulator divides a fragment evenly among the shards, so their real parts set the rates."""

    merge_spread = (1.0, 1.0)

    def __init__(self, job: Job, costs: Costs) -> None:
        self.job = job
        self.load = Load(job, costs)
        self.cores = job.machines * job.cores
        layout = self.load.layout
        step_ns = int(job.step_s * S)
        self.condition = FAR._replace(
            step_ns=step_ns,
            fragments=len(layout.fragments),
            link_ns=int(self.load.transfer_ns()),
            site_network_ns=int(model_bytes(layout, PLAIN) / SITE_NETWORK_BYTES_PER_S * S),
            merge_ns=int(len(layout.fragments) * self.load.merge_ns(INTERVAL * step_ns)),
            bits=job.bits,
        )
        """The job's timing. `bands_ns` adds the time for orthogonalization."""
        self._spec = self.condition.apply_to(LearnerSpec(name="", step_ns=step_ns), layout)
        memory_bytes = memory_for_contributions(None, CONFIG, layout, job.sites)
        super().__init__(
            seed=0,
            learners=[replace(self._spec, name=f"site{number}") for number in range(job.sites)],
            steps=10**6,
            layout=layout,
            fragments=len(layout.fragments),
            stretch_max=STRETCH_MAX,
            downloads_max=downloads_max_of(layout, INTERVAL),
            bits=job.bits,  # The rates stand for CPU time, and so hold only for these bits.
            memory=memory_bytes // max(layout.payload_sizes("bf16")),
            shards=self.load.shards,
            shard_link_ns=MS,
            merge_ns=self.condition.fragment_merge_ns(layout),
        )

    @property
    def traffic(self) -> TrafficLine:
        """The interval and the bands that the syncer has chosen."""
        return self.syncer.core.traffic

    @property
    def round_ns(self) -> int:
        return self.traffic.stretch * INTERVAL * self._spec.step_ns

    def bands_ns(self, band_rows: int) -> int:
        return int(self.load.bands_ns(band_rows, self.round_ns))

    def transfer_load(self) -> float:
        # A real thread's load includes its wait for a core.
        return max(self.load.worker_ns, self.load.cores_ns) / self.round_ns

    def transfer_cpu_load(self) -> float:
        return self.load.worker_ns / self.round_ns

    def settle(self) -> None:
        """Run until the syncer has chosen its interval and its bands."""
        self._run_and_time(lambda: self._merges >= SETTLE_ROUNDS * self.config.fragments)

    def participation(self) -> float:
        """Return the share of the sites that the merges of the last two rounds have included."""
        lines = self.records(SlotLine)[-2 * self.config.fragments :]
        return fmean(len(line.merged) for line in lines) / self.job.sites

    def memory_bytes(self) -> float:
        """Return the peak memory of one machine."""
        placement = self.load.placements[0]
        return needed_memory_bytes(self.config, self.layout, self.job.sites, placement, None)

    def replace_site(self) -> float:
        """Replace a site, and return the seconds until the new one has trained a step."""
        self.crash("site0")
        agent = self.join(replace(self._spec, name="new"))
        return self._run_and_time(lambda: agent.learner is not None and agent.learner.machine.ledger.steps > 0)

    def kill_worker(self) -> float:
        """Kill a worker, and return the seconds until merging goes on. All shards read their checkpoint meanwhile."""
        checkpoint_bytes = STATE_BYTES * self.layout.size / self.job.machines
        down_ns = RESTART_NS + int(checkpoint_bytes / STORE_BYTES_PER_S * S)
        self.syncer.shards[0].die(down_ns)
        merges = self._merges
        back_ns = self.clock.now_ns + down_ns
        return self._run_and_time(lambda: self.clock.now_ns > back_ns and self._merges > merges + 1)

    @property
    def _merges(self) -> int:
        return sum(fragment.version.n for fragment in self.syncer.published.values())

    def _run_and_time(self, done: Callable[[], bool]) -> float:
        began_ns = self.clock.now_ns
        while not done():
            until_ns = self.clock.now_ns + S
            self.run_until(lambda: self.clock.now_ns >= until_ns, limit_s=LIMIT_S)  # noqa: B023
            assert self.clock.now_ns < began_ns + LIMIT_S * S, self.why_pending()
        return (self.clock.now_ns - began_ns) / S
