"""Predicts speed, time, cost, traffic and memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import exp, inf

import numpy as np

from atoll.common.units import format_quantity
from atoll.plan import link_effects as links
from atoll.plan.bandwidth import Method, Network, utilisation
from atoll.plan.needs import Needs, needs
from atoll.plan.recommend import AGENT, Group, Setup, agent_load, load, model_bytes, setup, syncer_bytes_per_s, working
from atoll.plan.sites import Site, Sites
from atoll.protocol.link_fit import LOAD

HOUR_S = 3600.0
GB = 1e9
ARRIVES_MIN = 0.05
"""Smallest share of its work that a link must carry for the site to take part."""
YEARS_MAX = 100.0
TRAINING_BYTES = 16
"""Bytes per parameter of a learner in fp32: weights, gradient and two AdamW moments, without activations."""


class Impossible(Exception):
    """The plan cannot finish; the message has the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Way:
    """One way to run the training."""

    name: str
    tokens_per_s: float
    computing: float
    """Share of the paid chip time spent training."""
    days: float
    cost: float
    traffic: float
    """Share of the cost paid for traffic."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """Traffic of one site. Rates in bytes/s."""

    site: str
    tokens_per_s: float
    """Contribution of the site to the speed."""
    price: float
    """Cost of 1B tokens from this site, without traffic."""
    up: float
    down: float
    has: float
    used: float
    """Share of the link that a steady flow of all work needs."""
    arrives: float
    """Share of slots for which the site's work arrives in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prediction:
    """Complete prediction for a plan."""

    setup: Setup
    ways: tuple[Way, ...]
    """Decoupled training first, then alternatives."""
    links: tuple[Link, ...]
    needs: Needs


def predict(sites: Sites) -> Prediction:
    """Predict speed, time, cost, traffic and memory. Raises `Impossible` if the run would not finish."""
    chosen = setup(sites)
    _check_memory(sites, chosen)
    used = dict(load(sites, chosen.groups, chosen.interval, chosen.bits))
    for what, share in used.items():
        if share * ARRIVES_MIN > 1:
            faster = (
                f"increase its rate {share / LOAD:,.0f} times, choose a longer interval, or omit sites that need it"
            )
            raise Impossible(
                f"{what} carries only {1 / share:.1%} of the required traffic, even with interval {chosen.interval}: "
                f"{'choose a longer interval or a larger batch' if what == AGENT else faster}"
            )
    found = _exchange(sites, chosen)
    traffic = tuple(_link(group, chosen, found, used) for group in chosen.groups)
    ways = (_decoupled(sites, chosen, found), *_synchronous(sites))
    if not ways[0].days <= 365 * YEARS_MAX:
        raise Impossible(
            f"{format_quantity(sites.model.tokens, 'count')} tokens would take {ways[0].days / 365:,.0f} years at "
            f"{format_quantity(ways[0].tokens_per_s, 'count')} tokens/s; with failures, only {ways[0].computing:.2%} "
            "of the time is spent training"
        )
    return Prediction(setup=chosen, ways=ways, links=traffic, needs=needs(sites, chosen))


# ---------------------------------------------------------------- decoupled


def _exchange(sites: Sites, chosen: Setup) -> links.Found:
    """Simulate the exchange with the real state machines."""
    size = model_bytes(sites) / chosen.fragments
    learners = [
        links.Learner(
            site=group.site.name,
            step_s=group.step_s,
            tokens=max(1, int(sites.model.batch * group.chips / sites.chips)),
            rate=group.site.link / group.learners,
            delay_s=group.site.delay,
        )
        for group in chosen.groups
        for _ in range(group.learners)
    ]
    exchange = links.Exchange(
        interval=chosen.interval,
        fragments=chosen.fragments,
        overlap=chosen.overlap,
        quorum=chosen.quorum,
        bits=chosen.bits,
        fragment_bytes=size,
        merge_s=size / syncer_bytes_per_s(sites, chosen.shards),
        syncer_rate=sites.syncer.link or 0.0,
    )
    found = links.simulate(learners, exchange)
    # Simulated agents take no time. A real one that is overloaded misses slots.
    most = {g.site.name: 1 / agent_load(sites, chosen.groups, g, chosen.interval, chosen.bits) for g in chosen.groups}
    return replace(found, participation={site: min(share, most[site]) for site, share in found.participation.items()})


def _link(group: Group, chosen: Setup, found: links.Found, used: dict[str, float]) -> Link:
    name, speed = group.site.name, _useful(group, chosen) * group.site.chips * group.site.tokens_per_s
    return Link(
        site=name,
        tokens_per_s=speed,
        price=group.site.chips * group.site.price / HOUR_S / speed * 1e9 if speed else inf,
        up=found.up_bytes_per_s[name],
        down=found.down_bytes_per_s[name],
        has=group.site.link,
        used=used[f"the link of {name}"],
        arrives=found.participation[name],
    )


def _decoupled(sites: Sites, chosen: Setup, found: links.Found) -> Way:
    speed = sum(_useful(g, chosen) * g.site.chips * g.site.tokens_per_s for g in chosen.groups)
    computing = sum(_useful(g, chosen) * g.site.chips for g in chosen.groups) / sites.chips
    traffic = sum(found.up_bytes_per_s[g.site.name] * g.site.traffic_price for g in chosen.groups)
    traffic += sum(found.down_bytes_per_s.values()) * sites.syncer.traffic_price
    name = f"decoupled, {chosen.learners} learners"
    return _way(name, sites, sites.sites, speed, computing, traffic * HOUR_S / GB, sites.syncer.price)


def _useful(group: Group, chosen: Setup) -> float:
    """Return the share of time whose work is not lost.

    An interrupted learner loses its unmerged work: on average half a round of every fragment, and what is in flight.
    """
    if group.site.elastic:
        return group.working
    unmerged_s = (chosen.interval / 2 + chosen.overlap) * group.step_s
    return group.working * exp(-unmerged_s * group.chips / group.site.mtbi)


def _way(
    name: str, sites: Sites, used: Sequence[Site], speed: float, computing: float, traffic: float, syncer: float = 0.0
) -> Way:
    """Return the totals. traffic, syncer: hourly cost."""
    hours = sites.model.tokens / speed / HOUR_S if speed > 0 else inf
    price = sum(site.chips * site.price for site in used) + traffic + syncer
    share = traffic / price if price else 0.0
    return Way(name=name, tokens_per_s=speed, computing=computing, days=hours / 24, cost=hours * price, traffic=share)


# ---------------------------------------------------------------- one synchronous job


def _synchronous(sites: Sites) -> Iterator[Way]:
    """Yield synchronous jobs: one over all sites, and one at the best site."""
    if len(sites.sites) > 1:
        yield _all_sites(sites)
    best = max(sites.sites, key=lambda s: s.chips * s.tokens_per_s * working(s, s.chips))
    share = working(best, best.chips)
    name = "one synchronous job" if len(sites.sites) == 1 else f"one synchronous job, {best.name} only"
    yield _way(name, sites, [best], best.chips * best.tokens_per_s * share, share, 0.0)


def _all_sites(sites: Sites) -> Way:
    """All chips run at the pace of the slowest, gradients cross the slowest link in every step, and any failure
    stops all.
    """
    chips, slowest = sites.chips, min(site.tokens_per_s for site in sites.sites)
    step_s = sites.model.batch / (chips * slowest)
    network = Network(parameters=sites.model.parameters, layers=sites.model.layers, step_s=step_s)
    link = min(sites.sites, key=lambda site: site.link)
    share = float(utilisation(network, Method(interval=1), np.array([link.link * 8 / 1e9]))[0])
    share /= 1 + sum(1 / working(site, site.chips) - 1 for site in sites.sites)
    speed = chips * slowest * share
    steps_per_s = share / step_s
    hourly = sum(model_bytes(sites) * site.traffic_price for site in sites.sites) * steps_per_s * HOUR_S / GB
    fastest = sum(site.chips * site.tokens_per_s for site in sites.sites)
    return _way("one synchronous job, all sites", sites, sites.sites, speed, speed / fastest, hourly)


# ---------------------------------------------------------------- memory


def _check_memory(sites: Sites, chosen: Setup) -> None:
    need = sites.model.parameters * TRAINING_BYTES
    for group in chosen.groups:
        if group.site.memory is not None and need > group.site.memory * group.chips:
            raise Impossible(
                f"the model does not fit: training {format_quantity(sites.model.parameters, 'count')} parameters takes "
                f"{format_quantity(need, 'size')} plus activations, but a learner at {group.site.name} has "
                f"{format_quantity(group.site.memory * group.chips, 'size')}; use more chips per learner "
                "or a smaller model"
            )


# ---------------------------------------------------------------- what if


@dataclass(frozen=True, slots=True)
class Change:
    """Effect of one deterioration on the decoupled run with unchanged settings."""

    what: str
    days: float
    cost: float
    arrives: float
    """Smallest share among all sites."""


def worse(sites: Sites, plan: Prediction) -> Iterator[Change]:
    """Yield the effects of halving the tightest link, doubling the highest price, and doubling the failure rate."""
    fixed = replace(
        sites,
        sites=tuple(replace(g.site, learner_chips=max(1, round(g.chips))) for g in plan.setup.groups),
        run=replace(
            sites.run,
            interval=plan.setup.interval,
            fragments=plan.setup.fragments,
            overlap=plan.setup.overlap,
            quorum=plan.setup.quorum,
            bits=plan.setup.bits,
        ),
    )
    tight = max(plan.links, key=lambda link: link.used).site
    expensive = max(sites.sites, key=lambda site: site.chips * site.price)
    yield _changed(fixed, f"the link of {tight} at half its rate", {tight}, link=0.5)
    if expensive.price:
        yield _changed(fixed, f"chips of {expensive.name} at twice their price", {expensive.name}, price=2.0)
    yield _changed(fixed, "failures twice as often everywhere", {site.name for site in sites.sites}, mtbi=0.5)


def _changed(sites: Sites, what: str, names: set[str], **factors: float) -> Change:
    changed = [
        replace(site, **{key: getattr(site, key) * factor for key, factor in factors.items()})
        if site.name in names
        else site
        for site in sites.sites
    ]
    changed_sites = replace(sites, sites=tuple(changed))
    chosen = setup(changed_sites)
    found = _exchange(changed_sites, chosen)
    way = _decoupled(changed_sites, chosen, found)
    return Change(what, way.days, way.cost, min(found.participation.values()))
