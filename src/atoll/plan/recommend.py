"""Recommends settings, each with its reason."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil

from atoll.common.units import format_quantity
from atoll.errors import ConfigError
from atoll.plan.sites import Site, Sites
from atoll.plan.traffic import BYTES, SENT, fuller, updates
from atoll.protocol.config import CODECS, INTERVAL, choice

STATE_BYTES = 8
"""Bytes per parameter that the syncer writes with every merge: Theta and momentum in fp32 (R11)."""
FRAGMENTS = 24
"""Preferred P, as in the paper: one fragment per step."""
INTERVALS = (24, 48, 96, 192, 384, 768)
INTERVAL_PUBLISHED = 100
"""Longest interval for which a published run kept its quality (Streaming DiLoCo)."""
ROOM = 0.7
"""Largest planned load of a link or the syncer. Above it, work begins to miss its slots."""
OVERLAP = 2
SHARD_SPEED = 250e6
"""Bytes of contributions per second that one shard checks and merges (`benchmarks/large.py`)."""
GAIN_MIN = 0.03
"""Smallest gain in training time that justifies doubling the number of learners."""
DOWN_S, UP_S = 18.0, 13.0
"""Seconds for which an elastic learner stops after a failure (research.goodput.failures)."""


@dataclass(frozen=True, slots=True)
class Choice:
    """One setting with its reason."""

    name: str
    value: int | str
    reason: str


@dataclass(frozen=True, slots=True)
class Group:
    """The learners of one site, which are all alike."""

    site: Site
    learners: int
    step_s: float
    working: float
    """Share of time for which failures do not keep such a learner from training."""

    @property
    def chips(self) -> float:
        """Chips per learner."""
        return self.site.chips / self.learners


@dataclass(frozen=True, slots=True)
class Setup:
    """Complete settings of a run, ready to simulate."""

    groups: tuple[Group, ...]
    interval: int
    fragments: int
    overlap: int
    quorum: int
    codec: str
    choices: tuple[Choice, ...]
    """Decisions with their reasons, in the order in which they depend on each other."""

    @property
    def learners(self) -> int:
        return sum(group.learners for group in self.groups)


def working(site: Site, chips: float) -> float:
    """Return the share of time that a learner with this many chips trains: 1 / (1 + failures * cost of each).

    This is a closed form of `research.goodput.failures` for Poisson failures; failures during a stop cost nothing
    extra.
    """
    cost_s = DOWN_S + UP_S if site.elastic else site.restart
    return 1 / (1 + cost_s * chips / site.mtbi)


def setup(sites: Sites) -> Setup:
    """Choose all settings that the user has not set."""
    choices: list[Choice] = []
    groups = tuple(_group(sites, site, choices) for site in sites.sites)
    codec = _codec(sites, groups)
    interval = _interval(sites, groups, str(codec.value), choices)
    fragments = _fragments(sites, interval, choices)
    overlap = _overlap(sites, groups, interval, fragments, str(codec.value), choices)
    quorum = _quorum(sites, groups, choices)
    choices += codec, _shards(sites, groups, interval)
    return Setup(groups, interval, fragments, overlap, quorum, str(codec.value), tuple(choices))


def _group(sites: Sites, site: Site, choices: list[Choice]) -> Group:
    learners, reason = _learners(site)
    chips = site.chips / learners
    step_s = sites.model.batch / (sites.chips * site.tokens_per_s)
    each = "1 chip" if chips == 1 else f"{format_quantity(chips, 'count')} chips"
    choices.append(Choice(f"learners at {site.name}", learners, f"{each} each: {reason}"))
    return Group(site, learners, step_s, working(site, chips))


def _learners(site: Site) -> tuple[int, str]:
    if site.learner_chips is not None:
        return site.chips // site.learner_chips, "set in the file"
    count = 1
    while site.chips % (2 * count) == 0:
        gain = working(site, site.chips / count / 2) - working(site, site.chips / count)
        if gain < GAIN_MIN:
            break
        count *= 2
    share = working(site, site.chips / count)
    if count == 1:
        return (
            1,
            f"trains {share:.1%} of the time despite failures, and one learner per site needs the least traffic",
        )
    return count, f"each trains {share:.1%} of the time, a single one only {working(site, site.chips):.1%}"


# ---------------------------------------------------------------- what is sent, and how often


def model_bytes(sites: Sites) -> float:
    """Return the model's size in bf16."""
    return sites.model.parameters * BYTES


def load(sites: Sites, groups: tuple[Group, ...], interval: int, codec: str) -> Iterator[tuple[str, float]]:
    """Yield (resource, load) for each site's link, the syncer's link, merging, and the syncer's disk.

    A learner sends fragments one after another and waits for each confirmation, so latency adds to the load.
    """
    size, total, sent, taken = model_bytes(sites), 0.0, 0.0, 0.0
    for group in groups:
        rate, link = group.learners * size / (interval * group.step_s), group.site.link / group.learners
        total, sent, taken = total + rate, sent + rate * SENT[codec], taken + rate * updates(link)
        rate *= fuller(link, codec)
        yield f"the link of {group.site.name}", rate / group.site.link
        slot_s = interval / (sites.run.fragments or _even(interval)) * group.step_s
        yield f"the path to {group.site.name}, with latency,", rate / group.site.link + 2 * group.site.delay / slot_s
    if sites.syncer.link is not None:
        yield "the syncer's link", max(sent, taken) / sites.syncer.link
    yield "merging at the syncer", total / sites.syncer.speed
    written = sites.model.parameters * STATE_BYTES / (interval * pace_s(groups))
    yield "the syncer's disk", written / sites.syncer.disk


def pace_s(groups: tuple[Group, ...]) -> float:
    """Return the step time of the learner that sets the pace: the fastest (R3)."""
    return min(group.step_s for group in groups)


def _fullest(sites: Sites, groups: tuple[Group, ...], interval: int, codec: str) -> tuple[str, float]:
    return max(load(sites, groups, interval, codec), key=lambda row: row[1])


def _shortest(sites: Sites, groups: tuple[Group, ...], codec: str) -> int:
    """Return the shortest interval that leaves enough capacity, or the longest one."""
    return next((i for i in INTERVALS if _fullest(sites, groups, i, codec)[1] <= ROOM), INTERVALS[-1])


def _interval(sites: Sites, groups: tuple[Group, ...], codec: str, choices: list[Choice]) -> int:
    requested = sites.run.interval
    if requested is not None:
        what, used = _fullest(sites, groups, requested, codec)
        choices.append(Choice("interval", requested, f"set in the file; {what} is then busy {used:.0%} of the time"))
        return requested
    interval = _shortest(sites, groups, codec)
    what, used = _fullest(sites, groups, interval, codec)
    reason = f"{'the shortest with spare capacity: ' if used <= ROOM else ''}{what} is busy {used:.0%} of the time"
    if interval > INTERVAL:
        before = dict(load(sites, groups, interval // 2, codec))[what]
        reason += f"; at {interval // 2} it would be {before:.0%}"
    if interval > INTERVAL_PUBLISHED:
        reason += f". No published run shows the quality above {INTERVAL_PUBLISHED}"
    choices.append(Choice("interval", interval, reason))
    return interval


def _fragments(sites: Sites, interval: int, choices: list[Choice]) -> int:
    requested = sites.run.fragments
    if requested is not None:
        if interval % requested:
            raise ConfigError(f"{sites.name}: [run]: fragments={requested} must divide interval={interval}")
        choices.append(Choice("fragments", requested, "set in the file"))
        return requested
    found = _even(interval)
    size = format_quantity(model_bytes(sites) / found, "size")
    reason = f"{size} each, so that links are used steadily; a model with few tensors needs fewer"
    choices.append(Choice("fragments", found, reason))
    return found


def _even(interval: int) -> int:
    """Return the largest divisor of the interval up to FRAGMENTS."""
    return next(p for p in range(min(FRAGMENTS, interval), 0, -1) if interval % p == 0)


def _overlap(
    sites: Sites, groups: tuple[Group, ...], interval: int, fragments: int, codec: str, choices: list[Choice]
) -> int:
    requested, most = sites.run.overlap, max(1, interval // 2)
    if requested is not None:
        choices.append(Choice("overlap", requested, "set in the file"))
        return requested
    size = model_bytes(sites) / fragments

    def transfer_s(group: Group) -> float:
        link = group.site.link / group.learners
        return size * fuller(link, codec) / link + group.site.delay

    slowest = max(groups, key=lambda group: transfer_s(group) / group.step_s)
    duration_s = transfer_s(slowest)
    found = max(1, min(most, max(OVERLAP, ceil(duration_s / slowest.step_s) + 1)))
    steps = duration_s / slowest.step_s
    reason = (
        f"a fragment takes {format_quantity(duration_s, 'time')} from {slowest.site.name}, which is {steps:.2g} steps "
        "there; merging it takes one more"
    )
    choices.append(Choice("overlap", found, reason))
    return found


def _quorum(sites: Sites, groups: tuple[Group, ...], choices: list[Choice]) -> int:
    requested, count = sites.run.quorum, sum(group.learners for group in groups)
    if requested is not None:
        if requested > count:
            raise ConfigError(f"{sites.name}: [run]: quorum={requested} must be at most the {count} learners")
        if requested:
            choices.append(Choice("quorum", requested, "set in the file"))
            return requested
    choices.append(Choice("quorum", "auto", "the default: the fastest learners set the pace"))
    return 0


def _codec(sites: Sites, groups: tuple[Group, ...]) -> Choice:
    if sites.run.codec is not None:
        return Choice("codec", choice(f"{sites.name}: [run]: codec", sites.run.codec, CODECS), "set in the file")
    if any(site.traffic_price for site in sites.sites):
        return Choice("codec", "int4", "learners send a quarter of the bytes, and some sites pay for outgoing traffic")
    whole, compressed = (_shortest(sites, groups, codec) for codec in ("none", "int4"))
    if sites.run.interval is None and compressed < whole:
        return Choice("codec", "int4", f"learners send a quarter of the bytes; otherwise the interval would be {whole}")
    return Choice("codec", "none", "no site pays for outgoing traffic, and links are fast enough")


def _shards(sites: Sites, groups: tuple[Group, ...], interval: int) -> Choice:
    used = dict(load(sites, groups, interval, "none"))["merging at the syncer"]
    needed = ceil(used * sites.syncer.speed / SHARD_SPEED / ROOM)
    if needed > 1:
        return Choice(
            "shards", needed, f"one would merge {used:.0%} of the time: start the syncer with --shards {needed}"
        )
    return Choice("shards", 1, f"the syncer merges {used:.0%} of the time")
