"""Simulates a run over the sites' links.

Runs the real state machines (`simulator.world`) for a few rounds of slots, captures, transfers and merges.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from atoll.protocol.config import BULK_SHARE_PERCENT, SECOND_NS, WAIT_MAX_NS
from atoll.protocol.messages import Announce, SessionId
from atoll.simulator.fake_models import FakeModel
from atoll.simulator.specs import LearnerSpec, Site
from atoll.simulator.world import World
from atoll.storage.records import ClosedLine, SlotLine

ROUNDS = 7
"""Length of the simulated run in rounds of P slots. The first rounds and the last one are not measured."""
SETTLING = 2
LIMIT_S = 1e9
LEARNERS_MAX = 8
"""Most learners that are simulated; each may represent several learners of its site."""
SPEEDUP_MAX = 8
"""Learners faster than slots by this factor or more behave alike: they have work for every slot."""
SLOT_STEPS_MAX = 2
"""Longer slots are simulated with fewer, longer steps, since nothing happens between two captures."""
JITTER = 0.05
SEED = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Learner:
    """One learner and its link. Rates in bytes/s; 0: unlimited."""

    site: str
    step_s: float
    tokens: int
    """Tokens per step."""
    rate: float
    delay_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Exchange:
    """Settings and speeds of the exchange between learners and syncer."""

    interval: int
    fragments: int
    overlap: int
    quorum: int
    bits: int
    """As in RunConfig."""
    fragment_bytes: float
    """Size of a fragment in bf16."""
    merge_s: float
    """Seconds to check and merge one contribution of a fragment."""
    syncer_rate: float
    """Rate of the syncer's own link; 0: unlimited."""


@dataclass(frozen=True, slots=True)
class Found:
    """Results per site."""

    participation: dict[str, float]
    """Share of slots for which a learner's work arrived in time."""
    up_bytes_per_s: dict[str, float]
    """Steady rate of all learners of the site."""
    down_bytes_per_s: dict[str, float]
    slots_per_s: float


class _Traffic(FakeModel):
    """Counts the bytes that a learner sends and receives."""

    def __init__(self, world: World, session: SessionId, sent: Counter[str], received: Counter[str]) -> None:
        super().__init__(world, session)
        self._world, self._name, self._captures, self._takes = world, session.name, sent, received

    def _settled(self) -> bool:
        """Whether the run is in a steady state: after the first rounds, and before learners run out of slots to
        name.
        """
        rounds = self._world.syncer.core.slots.closed / self._world.config.fragments
        return SETTLING <= rounds < ROUNDS - 1

    def capture(self, announce: Announce) -> int:
        self._captures[self._name] += self._settled() * self._world.wire_bytes(announce.fragment, announce.bits)
        return super().capture(announce)

    def apply(self, fragment: int, payload: Any, how: str, *, subtract_sent: bool) -> None:
        self._takes[self._name] += self._settled() * self._world.agents[self._name].downloaded_bytes[fragment]
        super().apply(fragment, payload, how, subtract_sent=subtract_sent)


def simulate(learners: Sequence[Learner], exchange: Exchange) -> Found:
    """Run the simulation. Time is scaled to about one second per step, so that constants in the protocol do not
    matter. Sizes are scaled with it, so that rates stay what they are.
    """
    sites = _sample(learners)
    sampled = [one for of_site in sites.values() for one in of_site]
    learners_per_sample = len(learners) / len(sampled)
    merged_steps = _steps_per_simulated_step(exchange)
    pace_s = sorted(one.step_s for one in sampled)[min(exchange.quorum or 1, len(sampled)) - 1]
    sampled = [replace(one, step_s=max(one.step_s, pace_s / SPEEDUP_MAX)) for one in sampled]
    scale = 1 / pace_s / merged_steps
    sent: Counter[str] = Counter()
    received: Counter[str] = Counter()
    names = [f"l{i}" for i in range(len(sampled))]
    specs = [_spec(name, one, merged_steps, scale, exchange) for name, one in zip(names, sampled, strict=True)]
    shared = _syncer(exchange, learners_per_sample)
    world = _world(
        specs,
        shared,
        exchange,
        learners_per_sample,
        merged_steps,
        scale,
        lambda world, session: _Traffic(world, session, sent, received),
    )
    world.run_until(lambda: world.syncer.core.slots.closed >= world.config.slots, limit_s=LIMIT_S)

    merged = {line.slot: {c.id.session.name for c in line.merged} for line in world.records(SlotLine)}
    first, last = SETTLING * exchange.fragments, (ROUNDS - 1) * exchange.fragments
    closed = {line.slot: line.now_ns for line in world.records(ClosedLine) if first <= line.slot <= last}
    duration_s = (closed[last] - closed[first]) / SECOND_NS / scale
    settled = range(first + 1, last + 1)
    share = {name: sum(name in merged.get(slot, ()) for slot in settled) / len(settled) for name in names}
    participation, up, down = {}, {}, {}
    for site, of_site in sites.items():
        site_names = [name for name, one in zip(names, sampled, strict=True) if one.site == site]
        rate = sum(one.site == site for one in learners) / len(of_site) / scale / duration_s
        participation[site] = sum(share[name] for name in site_names) / len(site_names)
        up[site] = sum(sent[n] for n in site_names) * rate
        down[site] = sum(received[n] for n in site_names) * rate
    return Found(participation, up, down, (last - first) / duration_s)


def _sample(learners: Sequence[Learner]) -> dict[str, list[Learner]]:
    """Return the simulated learners of each site, at least one."""
    sites: dict[str, list[Learner]] = {}
    for one in learners:
        sites.setdefault(one.site, []).append(one)
    share = min(1.0, LEARNERS_MAX / len(learners))
    return {site: of_site[: max(1, round(len(of_site) * share))] for site, of_site in sites.items()}


def _steps_per_simulated_step(exchange: Exchange) -> int:
    """Return the number of steps to simulate as one, so that a slot has few steps."""
    slot_steps = exchange.interval // exchange.fragments
    return next(c for c in range(max(1, slot_steps // SLOT_STEPS_MAX), 0, -1) if slot_steps % c == 0)


def _spec(name: str, one: Learner, merged_steps: int, scale: float, exchange: Exchange) -> LearnerSpec:
    rate = one.rate * BULK_SHARE_PERCENT / 100  # bulk transfers leave the rest of a link to others
    return LearnerSpec(
        name=name,
        step_ns=int(one.step_s * merged_steps * scale * SECOND_NS),
        jitter=JITTER,
        tokens=max(1, one.tokens * merged_steps),
        latency_ns=int(one.delay_s * scale * SECOND_NS),
        up_bytes_per_s=rate,
        down_bytes_per_s=rate,
        site="syncer" if exchange.syncer_rate else "",
    )


def _syncer(exchange: Exchange, learners_per_sample: float) -> list[Site]:
    """Return the syncer's own link, which all learners share."""
    if not exchange.syncer_rate:
        return []
    rate = exchange.syncer_rate / learners_per_sample
    return [Site(name="syncer", up_bytes_per_s=rate, down_bytes_per_s=rate)]


def _world(
    specs: Sequence[LearnerSpec],
    sites: list[Site],
    exchange: Exchange,
    learners_per_sample: float,
    merged_steps: int,
    scale: float,
    make_body: Any,
) -> World:
    interval = exchange.interval // merged_steps
    timeout_ns = max(5 * SECOND_NS, 4 * max(spec.step_ns for spec in specs))
    return World(
        seed=SEED,
        learners=specs,
        sites=sites,
        steps=ROUNDS * interval,
        fragments=exchange.fragments,
        interval=interval,
        overlap=-(-exchange.overlap // merged_steps),
        quorum=min(exchange.quorum, len(specs)),
        bits=exchange.bits,
        fragment_values=max(1, int(exchange.fragment_bytes * scale / 2)),
        merge_ns=max(1, int(exchange.merge_s * len(specs) * learners_per_sample * scale * SECOND_NS)),
        commit_ns=1,
        liveness_timeout_ns=timeout_ns,
        heartbeat_interval_ns=timeout_ns // 10,
        start_wait_ns=WAIT_MAX_NS,
        make_body=make_body,
    )
