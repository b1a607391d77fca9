"""Recommends settings, each with its reason."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil, inf

from atoll.common.units import format_quantity
from atoll.errors import ConfigError
from atoll.plan import measured
from atoll.plan.sites import Site, Sites
from atoll.protocol.config import BULK_SHARE_PERCENT, INTERVAL, SHARDS_MAX, STRETCH_MAX, choice
from atoll.protocol.link_fit import LOAD, LinkFit, decisive
from atoll.protocol.messages import LinkSpeed
from atoll.tensors.bits import BITS, PLAIN

BYTES = 2
"""Bytes per parameter in bf16."""
PAID_BITS = 2
AGENT = "a learner's agent"
MERGING = "merging at the syncer"
FRAGMENTS = 24
"""Preferred P, as in the paper: one fragment per step."""
INTERVALS: tuple[int, ...] = (*range(INTERVAL, STRETCH_MAX * INTERVAL + 1, INTERVAL), 768)
INTERVAL_PUBLISHED = 100
"""Longest interval for which a published run kept its quality (Streaming DiLoCo)."""
OVERLAP = 2
GAIN_MIN = 0.03
"""Smallest gain in training time that justifies doubling the number of learners."""
DOWN_S, UP_S = 18.0, 13.0
"""Seconds for which an elastic learner stops after a failure (benchmarks.paper.goodput.failures)."""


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
class Traffic:
    """Bytes that one learner transfers in a round."""

    up_bytes: int
    down_bytes: int
    """Never less than `up_bytes`."""
    quantized: bool


@dataclass(frozen=True, slots=True)
class Setup:
    """Complete settings of a run, ready to simulate."""

    groups: tuple[Group, ...]
    interval: int
    fragments: int
    overlap: int
    quorum: int
    bits: int
    """0: fitted to the links."""
    shards: int
    adapts: bool
    """Whether a run finds this interval by itself, and follows the links when they change."""
    choices: tuple[Choice, ...]
    """Decisions with their reasons, in the order in which they depend on each other."""

    @property
    def learners(self) -> int:
        return sum(group.learners for group in self.groups)


def working(site: Site, chips: float) -> float:
    """Return the share of time that a learner with this many chips trains: 1 / (1 + failures * cost of each).

    Closed form of `benchmarks.paper.goodput.failures` for Poisson failures; failures during a stop cost nothing
    extra.
    """
    cost_s = DOWN_S + UP_S if site.elastic else site.restart
    return 1 / (1 + cost_s * chips / site.mtbi)


def setup(sites: Sites) -> Setup:
    """Choose all settings that the user has not set."""
    choices: list[Choice] = []
    groups = tuple(_group(sites, site, choices) for site in sites.sites)
    bits, bits_choice = _bits(sites)
    interval = _interval(sites, groups, bits, choices)
    fragments = _fragments(sites, interval, choices)
    given = {sites.run.interval, sites.run.fragments, sites.run.overlap} != {None}
    adapts = not given and interval == _for_links(sites, groups, bits) <= STRETCH_MAX * INTERVAL
    if adapts:
        overlap = OVERLAP * interval // INTERVAL
        choices.append(Choice("overlap", overlap, "the default, which grows with the interval"))
    else:
        overlap = _overlap(sites, groups, interval, fragments, bits, choices)
    quorum = _quorum(sites, groups, choices)
    shards = _shards(sites, groups, interval)
    choices += bits_choice, Choice("shards", shards, _shards_reason(sites, groups, interval))
    return Setup(groups, interval, fragments, overlap, quorum, bits, shards, adapts, tuple(choices))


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


def _fit(sites: Sites, bits: int) -> LinkFit:
    return LinkFit.of_size(sites.model.parameters, sites.run.fragments or FRAGMENTS, bits)


def _speed(sites: Sites, groups: tuple[Group, ...], group: Group) -> LinkSpeed:
    """Return what one learner would measure: its share of the site's link, or of the syncer's."""
    rate = min(group.site.link / group.learners, (sites.syncer.link or inf) / sum(each.learners for each in groups))
    usable = max(1, int(rate * BULK_SHARE_PERCENT / 100))
    return LinkSpeed(usable, usable, int(2e9 * group.site.delay))


def round_traffic(sites: Sites, groups: tuple[Group, ...], group: Group, interval: int, bits: int) -> Traffic:
    """Return the traffic of one learner of `group`, with the bits that its link allows."""
    fit, speed, round_ns = _fit(sites, bits), _speed(sites, groups, group), 1e9 * interval * pace_s(groups)
    up_bits, down_bits = fit.upload_bits(speed, round_ns), fit.update_bits(speed, round_ns)
    return Traffic(fit.upload_bytes[up_bits], fit.update_bytes[down_bits], {up_bits, down_bits} != {PLAIN})


def load(sites: Sites, groups: tuple[Group, ...], interval: int, bits: int) -> Iterator[tuple[str, float]]:
    """Yield (resource, load) for each site's link, the syncer's link, the busiest agent, and merging."""
    round_s = interval * pace_s(groups)
    rates = [g.learners * round_traffic(sites, groups, g, interval, bits).down_bytes / round_s for g in groups]
    for group, rate in zip(groups, rates, strict=True):
        yield f"the link of {group.site.name}", rate / group.site.link
    if sites.syncer.link is not None:
        yield "the syncer's link", sum(rates) / sites.syncer.link
    yield AGENT, max(agent_load(sites, groups, group, interval, bits) for group in groups)
    yield MERGING, _merging_load(sites, groups, interval)


def agent_load(sites: Sites, groups: tuple[Group, ...], group: Group, interval: int, bits: int) -> float:
    """Return the share of time for which an agent is busy. It carries the whole model, however many ranks share it."""
    quantized = round_traffic(sites, groups, group, interval, bits).quantized
    speed = measured.AGENT_QUANTIZED_PARAMETERS_PER_S if quantized else measured.AGENT_PLAIN_PARAMETERS_PER_S
    return sites.model.parameters / speed / (interval * pace_s(groups))


def merged_bytes_per_s(sites: Sites, groups: tuple[Group, ...], interval: int) -> float:
    """Return the rate of all contributions, counted in bf16."""
    return sum(group.learners * model_bytes(sites) / (interval * group.step_s) for group in groups)


def syncer_bytes_per_s(sites: Sites, shards: int) -> float:
    """Return the rate at which this many shards can merge contributions."""
    return min(sites.syncer.speed or inf, shards * measured.SHARD_BYTES_PER_S)


def _merging_load(sites: Sites, groups: tuple[Group, ...], interval: int) -> float:
    return merged_bytes_per_s(sites, groups, interval) / syncer_bytes_per_s(sites, _shards(sites, groups, interval))


def pace_s(groups: tuple[Group, ...]) -> float:
    """Return the step time of the learner that sets the pace: the fastest (R3)."""
    return min(group.step_s for group in groups)


def _fullest(sites: Sites, groups: tuple[Group, ...], interval: int, bits: int) -> tuple[str, float]:
    return max(load(sites, groups, interval, bits), key=lambda row: row[1])


def _deciding_link(sites: Sites, groups: tuple[Group, ...], bits: int) -> tuple[float, str]:
    """Return the shortest round in seconds by the rule of a run (R36), and what limits it."""
    rounds = [_fit(sites, bits).shortest_round(_speed(sites, groups, group)) for group in groups]
    index = decisive([(ns, g.site.chips * g.site.tokens_per_s) for (ns, _), g in zip(rounds, groups, strict=True)])
    return rounds[index][0] / 1e9, f"the {rounds[index][1]} between {groups[index].site.name} and the syncer"


def _for_links(sites: Sites, groups: tuple[Group, ...], bits: int) -> int:
    round_s, _ = _deciding_link(sites, groups, bits)
    return next((each for each in INTERVALS if each * pace_s(groups) >= round_s), INTERVALS[-1])


def _shortest(sites: Sites, groups: tuple[Group, ...], bits: int) -> tuple[int, str]:
    """Return the shortest interval that links, agents and syncer allow, or the longest one, and what limits it."""
    interval, limit = _for_links(sites, groups, bits), _deciding_link(sites, groups, bits)[1]
    for longer in INTERVALS[INTERVALS.index(interval) + 1 :]:
        used, what = max((used, what) for what, used in load(sites, groups, interval, bits) if what in (AGENT, MERGING))
        if used <= LOAD:
            break
        interval, limit = longer, what
    return interval, limit


def _interval(sites: Sites, groups: tuple[Group, ...], bits: int, choices: list[Choice]) -> int:
    requested = sites.run.interval
    if requested is not None:
        what, used = _fullest(sites, groups, requested, bits)
        choices.append(Choice("interval", requested, f"set in the file; {what} is then busy {used:.0%} of the time"))
        return requested
    interval, limit = _shortest(sites, groups, bits)
    what, used = _fullest(sites, groups, interval, bits)
    default = f"the default; {what} is busy {used:.0%} of the time"
    reason = default if interval == INTERVAL else f"{limit} allows no shorter one"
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
    reason = f"{size} each in bf16, so that links are used steadily"
    choices.append(Choice("fragments", found, reason))
    return found


def _even(interval: int) -> int:
    """Return the largest divisor of the interval up to FRAGMENTS."""
    return next(p for p in range(min(FRAGMENTS, interval), 0, -1) if interval % p == 0)


def _overlap(
    sites: Sites, groups: tuple[Group, ...], interval: int, fragments: int, bits: int, choices: list[Choice]
) -> int:
    requested, most = sites.run.overlap, max(1, interval // 2)
    if requested is not None:
        choices.append(Choice("overlap", requested, "set in the file"))
        return requested

    def transfer_s(group: Group) -> float:
        size = round_traffic(sites, groups, group, interval, bits).down_bytes / fragments
        return size * group.learners / group.site.link + group.site.delay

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


def _bits(sites: Sites) -> tuple[int, Choice]:
    if bits := sites.run.bits:
        choice(f"{sites.name}: [run]: bits", str(bits), tuple(map(str, BITS)))
        return bits, Choice("bits", bits, "set in the file")
    if bits is None and any(site.traffic_price for site in sites.sites):
        return PAID_BITS, Choice("bits", PAID_BITS, "a seventh of the bytes, because some sites pay for traffic")
    return 0, Choice("bits", "auto", "the default: as many as each link can carry")


def _shards(sites: Sites, groups: tuple[Group, ...], interval: int) -> int:
    return min(SHARDS_MAX, ceil(merged_bytes_per_s(sites, groups, interval) / measured.SHARD_BYTES_PER_S / LOAD))


def _shards_reason(sites: Sites, groups: tuple[Group, ...], interval: int) -> str:
    used = _merging_load(sites, groups, interval)
    if _shards(sites, groups, interval) == 1:
        return f"the syncer merges {used:.0%} of the time"
    return f"each merges {used:.0%} of the time, and needs two cores or more"
