"""`atoll plan`."""

from __future__ import annotations

import importlib.util
import math
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from atoll.cli.arguments import command
from atoll.cli.tables import as_json, table, tracked
from atoll.common.options import argument, option
from atoll.common.units import format_quantity
from atoll.errors import ConfigError, require
from atoll.plan.needs import BOX_CHIPS, Limit, Needs
from atoll.plan.predict import Change, Impossible, Prediction, predict, worse
from atoll.plan.recommend import AGENT, MERGING, Choice, Setup
from atoll.plan.sites import Sites, read
from atoll.plan.sites import parse as parse_sites
from atoll.protocol.config import INTERVAL
from atoll.protocol.link_fit import LOAD

EXIT_IMPOSSIBLE = 1
CHANGES = 3
TRAFFIC_SHARE_MAX = 0.2
"""Share of the cost above which traffic gets a notice."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Recommend settings for training on your sites, and predict speed, time, cost, traffic and memory.

    A small file describes the sites; docs/guide/planning.md lists its keys. Included examples: two-gpus, three-labs,
    spot-regions, four-clusters, million-chips. Exit status 1 means that the plan cannot finish; a message says why.
    """

    sites: str = argument("A file, or the name of an included example.")
    what_if: tuple[str, ...] = option(
        "Change a key of the file and compare both plans: sites.berlin.link=1Gbit/s. Can be repeated.", ()
    )
    json: bool = option("Print one JSON object.", False)
    show: bool = option("Print the file, as a starting point for your own.", False)


@command(Plan)
def main(options: Plan) -> int:
    """Return 0 for a plan, 1 if it cannot finish."""
    name, text = read(options.sites)
    if options.show:
        print(text, end="")
        return 0
    versions = [(), options.what_if] if options.what_if else [()]
    described = [parse_sites(text, name, changes, parameters_of) for changes in versions]
    try:
        plans = [predict(sites) for sites in tracked(described, len(described), "plans", quiet=options.json)]
        found = list(tracked(worse(described[-1], plans[-1]), CHANGES, "what if", quiet=options.json))
    except Impossible as error:
        print(f"atoll: this plan cannot finish: {error}", file=sys.stderr)
        return EXIT_IMPOSSIBLE
    if options.json:
        print(as_json({"plan": asdict(plans[-1]), "before": asdict(plans[0]) if options.what_if else None,
                       "worse": found}))  # fmt: skip
    else:
        before = plans[0] if options.what_if else None
        print("\n\n".join(_sections(described[-1], plans[-1], before, options.what_if, found)))
    return 0


def parameters_of(script: str, name: str) -> float:
    """Return the number of parameters of the model made by FILE.py:FUNCTION, without allocating them."""
    require("torch", name)
    import torch

    path, colon, function = script.rpartition(":")
    if not colon or not path.endswith(".py"):
        raise ConfigError(f"{name}={script!r} must be like model.py:make")
    if not Path(path).is_file():
        raise ConfigError(f"{name}: file {path!r} does not exist")
    spec = importlib.util.spec_from_file_location("atoll_plan_model", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
        make = getattr(module, function)
        with torch.device("meta"):
            model = make()
        return float(sum(parameter.numel() for parameter in model.parameters()))
    except Exception as error:  # user scripts can raise anything
        raise ConfigError(f"{name}={script!r} does not return a model: {type(error).__name__}: {error}") from None


# ---------------------------------------------------------------- text output


def _sections(
    sites: Sites, plan: Prediction, before: Prediction | None, changes: tuple[str, ...], found: list[Change]
) -> Iterator[str]:
    size, tokens = format_quantity(sites.model.parameters, "count"), format_quantity(sites.model.tokens, "count")
    head = f"{sites.about}\n" if sites.about else ""
    counts = f"{_count(len(sites.sites), 'site')}, {_count(plan.setup.learners, 'learner')}"
    yield f"{head}{size} parameters, {tokens} tokens, {counts}"
    if any(group.chips > 1 for group in plan.setup.groups):
        yield (
            "Each learner here is a job of several chips, started with torchrun (docs/guide/multi-gpu.md).\n"
            "So far, Atoll has been tested with learners of up to 8 processes, on CPUs."
        )
    if before is not None:
        yield f"What if {', '.join(changes)}\n{_ways(plan, before)}"
    else:
        yield f"Prediction\n{_ways(plan, None)}"
    yield f"Settings\n{_choices(plan.setup, before.setup if before is not None else plan.setup)}"
    yield f"Start it with\n{_commands(sites, plan.setup)}"
    yield f"Sites\n{_links(plan)}"
    yield _memory(plan)
    if plan.needs.limits[0].default_load > LOAD:
        yield f"Limits\n{_limits(sites, plan.needs)}"
    yield f"If conditions get worse with these settings\n{_worse(plan, found)}"
    notices = "\n".join(_notices(plan))
    if notices:
        yield notices


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def _ways(plan: Prediction, before: Prediction | None) -> str:
    rows = [["", "tokens/s", "paid time in training", "days", "cost"]]
    for title, one in (("before: ", before), ("", plan)):
        if one is not None:
            ways = one.ways if one is plan else one.ways[:1]
            rows += [
                [
                    title + way.name,
                    format_quantity(way.tokens_per_s, "count"),
                    f"{way.computing:.1%}",
                    f"{way.days:,.1f}",
                    f"{way.cost:,.0f}",
                ]
                for way in ways
            ]
    return table(rows, indent="  ")


def _choices(setup: Setup, before: Setup) -> str:
    """Format the settings, with earlier values that a change of the sites has replaced."""
    earlier = {choice.name: choice.value for choice in before.choices}
    width = max(len(choice.name) for choice in setup.choices)
    values = max(len(str(choice.value)) for choice in setup.choices)
    return "\n".join(
        f"  {c.name:<{width}}  {c.value!s:>{values}}  {_was(earlier.get(c.name), c)}{c.reason}" for c in setup.choices
    )


def _commands(sites: Sites, setup: Setup) -> str:
    """Return the commands that start the run."""
    lines = [f"  atoll syncer {' '.join(syncer_words(sites, setup))}"]
    if setup.shards > 1:
        lines.append(f"  atoll shard --run runs/first   # {setup.shards} times")
    for group in setup.groups:
        each = "" if group.learners == 1 else f", {group.learners} times"
        lines.append(f"  ATOLL_JOIN=TICKET {_launcher(group.chips)} train.py   # at {group.site.name}{each}")
    lines.append(
        "  The first command prints the ticket. train.py is your script with atoll.join (docs/guide/training-loop.md)."
    )
    return "\n".join(lines)


def _launcher(chips: float) -> str:
    if chips <= BOX_CHIPS:
        return "python" if chips == 1 else f"torchrun --nproc-per-node {chips:.0f}"
    nodes = f"--nnodes {math.ceil(chips / BOX_CHIPS)} --rdzv-backend c10d --rdzv-endpoint FIRST_NODE"
    return f"torchrun {nodes} --nproc-per-node {BOX_CHIPS}"


def syncer_words(sites: Sites, setup: Setup) -> list[str]:
    """Return the options of `atoll syncer` for this plan."""
    options: dict[str, int | str] = {
        "run": "runs/first",
        "listen": "0.0.0.0:7700",
        "tokens": round(sites.model.tokens),
        "min-ready": setup.learners,
    }
    if not setup.adapts:
        options |= {"interval": setup.interval, "fragments": setup.fragments, "overlap": setup.overlap}
    if setup.bits:
        options["bits"] = setup.bits
    if setup.quorum:
        options["quorum"] = setup.quorum
    if setup.shards > 1:
        options["shards"] = setup.shards
    return [word for name, value in options.items() for word in (f"--{name}", str(value))]


def _was(value: int | str | None, choice: Choice) -> str:
    return f"(was {value}) " if value not in (None, choice.value) else ""


def _links(plan: Prediction) -> str:
    rows = [["", "tokens/s", "cost/1B tokens", "sends", "receives", "link, each way", "used", "on time"]]
    for link in plan.links:
        rates = [format_quantity(rate, "rate") for rate in (link.up, link.down, link.has)]
        adds = [format_quantity(link.tokens_per_s, "count"), f"{link.price:,.1f}"]
        rows.append([link.site, *adds, *rates, f"{link.used:.0%}", f"{link.arrives:.0%}"])
    tight = max(plan.links, key=lambda link: link.used)
    needs = format_quantity(tight.has * tight.used / LOAD, "rate")
    if tight.used > LOAD:
        advice = f"The link of {tight.site} is too full:\n  it needs about {needs} to take part in every merge."
    else:
        advice = f"The busiest link is that of {tight.site}:\n  this traffic needs {needs}; fewer bits need less."
    return (
        f"{table(rows, indent='  ')}\n  Traffic is steady. {advice}\n"
        "  On time: share of contributions that arrive before their slot is merged."
    )


def _size(size_bytes: float) -> str:
    return format_quantity(size_bytes, "size")


def _memory(plan: Prediction) -> str:
    needs, where = plan.needs, "at each learner"
    if needs.other_machine_bytes:
        where = f"on a learner's first machine, and {_size(needs.other_machine_bytes)} on each other one"
    received, sent = (format_quantity(sum(getattr(link, way) for link in plan.links), "rate") for way in ("up", "down"))
    return (
        f"Host memory for Atoll: {_size(needs.first_machine_bytes)} {where}.\n"
        f"The syncer needs {_size(needs.syncer_memory_bytes)} of memory, at least {_size(needs.syncer_disk_bytes)} of "
        f"disk, and no GPU. It receives {received} and sends {sent}.\n"
        "This assumes a separate machine; at one of the sites, traffic with local learners does not use the link."
    )


def _limits(sites: Sites, needs: Needs) -> str:
    busiest_link = next(limit for limit in needs.limits if limit.what not in (AGENT, MERGING))
    limits = [limit for limit in needs.limits if limit.what in (AGENT, MERGING, busiest_link.what)]
    rows = [["share of time busy", f"interval {sites.run.interval or INTERVAL}, one shard", "as planned"]]
    rows += [[limit.what, f"{limit.default_load:,.0%}", f"{limit.planned_load:,.0%}"] for limit in limits]
    lines = [
        f"{'Then comes' if place else 'The first limit is'} {limit.what}: {_remedy(sites, limit)}."
        for place, limit in enumerate(limits)
        if limit.default_load > LOAD
    ]
    lines += [
        f"As planned, one agent carries {_size(needs.agent_bytes_per_s)}/s up and down together, and one shard merges "
        f"{_size(needs.shard_bytes_per_s)}/s.",
        f"Plans aim for {LOAD:.0%} at most. Loads are computed from measured rates (docs/guide/scaling.md).",
    ]
    return "\n  ".join([table(rows, indent="  "), *lines])


def _remedy(sites: Sites, limit: Limit) -> str:
    shards = "more shards" if sites.syncer.speed is None else "more shards, up to syncer.speed, or a longer interval"
    remedies = {AGENT: "a longer interval or a larger batch", MERGING: shards}
    remedy = f"it needs {remedies.get(limit.what, 'a longer interval or a higher rate')}"
    return remedy if limit.planned_load <= 1 else f"{remedy}, and is still overloaded in this plan"


def _worse(plan: Prediction, found: list[Change]) -> str:
    way = plan.ways[0]
    rows = [["", "days", "cost", "lowest on time"]]
    least = min(link.arrives for link in plan.links)
    rows.append(["as planned", f"{way.days:,.1f}", f"{way.cost:,.0f}", f"{least:.0%}"])
    rows += [[c.what, f"{c.days:,.1f}", f"{c.cost:,.0f}", f"{c.arrives:.0%}"] for c in found]
    return table(rows, indent="  ")


def _notices(plan: Prediction) -> Iterator[str]:
    if plan.ways[0].traffic > TRAFFIC_SHARE_MAX:
        yield (
            f"{plan.ways[0].traffic:.0%} of the cost is for traffic. Doubling the interval halves that: "
            f"--what-if run.interval={2 * plan.setup.interval}"
        )
    yield (
        "Times and costs are for equal tokens. A decoupled run needs slightly more tokens for the same loss; "
        "see docs/guide/scaling.md."
    )
