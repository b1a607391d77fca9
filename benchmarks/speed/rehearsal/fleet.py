"""Runs the real state machines on a real layout, in virtual time, at the speed that the CPU costs allow."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

from atoll.agent.transfer.client import shards_by_process
from atoll.method.bands import estimate_band_cost
from atoll.protocol.config import INTERVAL, STRETCH_MAX
from atoll.storage.tape.records import TrafficLine
from atoll.syncer.machine.learners.admission import memory_bytes_min
from atoll.syncer.memory_budget import SYNCER_BYTES
from atoll.tensors.bits import PLAIN
from atoll.tensors.layout import Layout
from atoll.tensors.shard_parts import parts_of
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World

SITES = 8
CORES = 64
LINK_BYTES_PER_S = 100e9 / 8
LATENCY_NS = 40 * MS
"""The cores and the link are those of each shard's machine, and of the machine of each site's rank 0."""
SETTLE_ROUNDS = 5
SHARD_DOWN_NS = 20 * S
LIMIT_S = 100_000
CHECKPOINT_BYTES = 8
STORE_BYTES_PER_S = 1e9


class Costs(NamedTuple):
    """CPU time per parameter, in nanoseconds."""

    agent_ns: float
    """In the busiest thread of an agent or a transfer process, for an upload and a download."""
    shard_ns: float
    """In a shard's event loop, for the same with one site."""
    merge_ns: float
    """For checks and the merge, without orthogonalization."""
    work_ns: float
    """Per unit of `estimate_band_cost`, not per parameter."""


class Outcome(NamedTuple):
    """What a fleet does."""

    transfer_processes: int
    interval: int
    band_rows: int
    join_s: float
    pause_s: float
    """From the loss of a shard, which returns after SHARD_DOWN_NS and reads its checkpoint, until merging goes on."""
    shard_bytes: int
    site_bits_per_s: float
    shard_bits_per_s: float
    agent_load: float
    shard_load: float
    """Busy share of the busiest event loop."""


class Fleet(World):
    """Equal sites. The simulator divides a fragment evenly among the shards, so their real parts set the rates."""

    cores = CORES
    merge_spread = (1.0, 1.0)

    def __init__(self, layout: Layout, costs: Costs, step_s: float, shards: int) -> None:
        self._costs = costs
        self._values = sum(layout.fragment_sizes)
        self._by_shard = [[part.size for part in row] for row in parts_of(layout, shards)]
        groups = shards_by_process(self._values, shards, CORES) or [range(shards)]
        self._by_process = [[*map(sum, zip(*(self._by_shard[each] for each in own), strict=True))] for own in groups]
        self._work = cache(partial(estimate_band_cost, layout))
        self._slowest = _slowest(self._by_shard)
        round_ns = max(
            costs.agent_ns * _limiting(self._by_process),
            SITES * costs.shard_ns * _limiting(self._by_shard),
            SITES * 2 * self._slowest / LINK_BYTES_PER_S * S,
        )
        rate = min(LINK_BYTES_PER_S, 2 * self._values / round_ns * S)
        self._spec = LearnerSpec(
            name="", step_ns=int(step_s * S), latency_ns=LATENCY_NS, up_bytes_per_s=rate, down_bytes_per_s=rate
        )
        super().__init__(
            seed=0,
            learners=[replace(self._spec, name=f"site{each}") for each in range(SITES)],
            steps=10**6,
            layout=layout,
            fragments=len(layout.fragments),
            stretch_max=STRETCH_MAX,
            bits=PLAIN,  # fewer would not help, because the rates stand for CPU time
            shards=shards,
            shard_link_ns=MS,
            merge_ns=int(costs.merge_ns * self._slowest / len(layout.fragments) / CORES),
        )

    def bands_ns(self, band_rows: int) -> int:
        work = self._work(band_rows)
        own = work._replace(per_merge=work.per_merge * self._slowest / self._values)
        return int(self._costs.work_ns * own.span(CORES))

    def settle(self) -> TrafficLine:
        """Run until the syncer has chosen its interval and its bands."""
        self._takes_s(lambda: self._merges >= SETTLE_ROUNDS * self.config.fragments)
        *_, traffic = TrafficLine(0, 0, PLAIN), *self.records(TrafficLine)
        return traffic

    def rehearse(self) -> Outcome:
        """Let the run settle, replace a site, and then kill a shard."""
        traffic = self.settle()
        interval = INTERVAL * traffic.stretch
        round_s = interval * self._spec.step_ns / S
        sizes = max(self._by_shard, key=sum)
        return Outcome(
            transfer_processes=len(self._by_process),
            interval=interval,
            band_rows=traffic.band_rows,
            join_s=self._replace_site(),
            pause_s=self._lose_shard(),
            shard_bytes=SYNCER_BYTES * sum(sizes) + memory_bytes_min(SITES, tuple(2 * each for each in sizes)),
            site_bits_per_s=16 * self._values / round_s,
            shard_bits_per_s=16 * SITES * sum(sizes) / round_s,
            agent_load=self._costs.agent_ns * max(map(sum, self._by_process)) / S / round_s,
            shard_load=self._costs.shard_ns * SITES * sum(sizes) / S / round_s,
        )

    def _replace_site(self) -> float:
        self.crash("site0")
        agent = self.join(replace(self._spec, name="new"))
        return self._takes_s(lambda: agent.learner is not None and agent.learner.machine.ledger.steps > 0)

    def _lose_shard(self) -> float:
        down_ns = SHARD_DOWN_NS + int(CHECKPOINT_BYTES * sum(self._by_shard[0]) / STORE_BYTES_PER_S * S)
        self.syncer.shards[0].die(down_ns)
        merges = self._merges
        back_ns = self.clock.now_ns + down_ns
        return self._takes_s(lambda: self.clock.now_ns > back_ns and self._merges > merges + 1)

    @property
    def _merges(self) -> int:
        return sum(each.version.n for each in self.syncer.published.values())

    def _takes_s(self, done: Callable[[], bool]) -> float:
        began_ns = self.clock.now_ns
        while not done():
            until_ns = self.clock.now_ns + S
            self.run_until(lambda: self.clock.now_ns >= until_ns, limit_s=LIMIT_S)  # noqa: B023
            assert self.clock.now_ns < began_ns + LIMIT_S * S, self.why_pending()
        return (self.clock.now_ns - began_ns) / S


def _limiting(sizes: Sequence[Sequence[int]]) -> float:
    """Return the values per round that limit these event loops.

    Each has its own share to move. And downloads, which are half of the work, go one fragment at a time.
    """
    return max(*map(sum, sizes), _slowest(sizes) / 2)


def _slowest(sizes: Sequence[Sequence[int]]) -> int:
    """Return the sum of the largest part of each fragment. sizes: by holder, then by fragment."""
    return sum(map(max, zip(*sizes, strict=True)))
