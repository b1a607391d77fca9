"""The goodput command: its options, tables and chart."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from atoll.cli.tables import table
from atoll.common.options import option
from atoll.common.units import format_quantity, quantity
from atoll.errors import ConfigError
from atoll.protocol.config import LEARNERS_MAX, check_between, check_choice
from benchmarks import charts
from benchmarks.cli import as_json, run_module, tracked
from benchmarks.paper import published
from benchmarks.paper.goodput import compare
from benchmarks.paper.goodput.crowd import Crowd, locked_goodput, run, with_quorum
from benchmarks.paper.goodput.failures import LAWS, Failures
from benchmarks.paper.goodput.interval import Mean, sampled

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DAYS_MAX = 100_000
SWEEPS = ("quorum", "learners", "chips")
SWEEP_STEPS = 300
SWEEP_SEEDS = 4
LOCKED_SLOTS = 500


@dataclass(frozen=True, kw_only=True)
class Goodput:
    """Simulate failures, and say which share of the paid chip time trains.

    The rules of slots are the core's own. Every figure stands with its 95% interval. What was fitted:
    benchmarks/paper/README.md.
    """

    chips: str = option("Chips of all learners together.", "1.2M")
    learners: int = option("M: they share the chips evenly.", 8)
    quorum: int = option("K: learners that a merge needs; 0: half of those that are ready.", 0)
    slow: int = option("Number of learners that are slower by --slow-by.", 0)
    slow_by: float = option("How much longer a step of theirs takes, as a share.", 0.18)
    variance: float = option(
        "Standard deviation of a step's time, as a share of it. It counts in --sweep quorum, which goes slot by slot.",
        0.1,
    )
    step: str = option("Length of a training step.", "1 s")
    mtbi: str = option("Mean time between two interruptions of one chip.", "1 year")
    law: str = option("How failures follow each other: poisson, clustered or regular.", "poisson")
    down: str = option("Time that an elastic learner needs to continue without a failed slice.", "18 s")
    up: str = option("Time that it needs to take repaired slices back.", "13 s")
    repair: str = option("Interval at which all repaired slices come back.", "2 min")
    slice: int = option("Chips that leave and come back together.", 64)
    restart: str = option("Time that a job that is not elastic needs to restart and catch up.", "78 s")
    days: int = option("Days to simulate at least; more follow until goodput is known to 0.3 points.", 8)
    seed: int = 0
    table: bool = option(
        "The published tables beside ours. It needs nothing of the above but failures and their cost.", False
    )
    sweep: str = option("One run for each of several values: quorum (K = 1 to M), learners or chips.", "")
    picture: Path | None = option("With --table: goodput over chips, with the published points, as .svg or .png.")
    json: bool = option("One JSON object.", False)


def goodput(options: Goodput) -> int:
    """Print the results, and return the exit status."""
    job = job_of(options)
    if options.table:
        found = published_tables(options, job.failures)
        print(as_json(found) if options.json else "\n\n".join(_tables(found)))
        if options.picture is not None:
            charts.save(_picture(found["cells"]), options.picture)
        return 0
    jobs = list(_jobs(options, job))
    rows = [_figures(options, name, variant) for name, variant in tracked(jobs, len(jobs), "runs", quiet=options.json)]
    if options.sweep == "quorum":
        _add_participation(options, job, rows)
    print(as_json({"job": asdict(job), "runs": rows}) if options.json else _text(options, job, rows))
    return 0


def job_of(options: Goodput) -> compare.Job:
    """Return the job that the options describe. Raises ConfigError if one of them is invalid."""
    check_between("learners", options.learners, 1, LEARNERS_MAX)
    check_between("days", options.days, 2, DAYS_MAX)
    check_between("slow", options.slow, 0, options.learners)
    check_between("seed", options.seed, 0, 2**63 - 1)
    if not 0 <= options.quorum <= options.learners:
        raise ConfigError(f"quorum={options.quorum} must be between 1 and learners={options.learners}")
    if not 0 <= options.slow_by < 100:
        raise ConfigError(f"slow_by={options.slow_by:g} must be a share, 0 or more; 0.18 is 18%")
    if not 0 <= options.variance < 1:
        raise ConfigError(f"variance={options.variance:g} must be at least 0 and below 1")
    if options.sweep:
        check_choice("sweep", options.sweep, SWEEPS)
    if options.picture is not None and not options.table:
        raise ConfigError("picture needs --table: it shows the published points")
    check_choice("law", options.law, tuple(LAWS))
    chips = quantity(options.chips, "count", "chips")
    failures = Failures(
        mtbi_s=quantity(options.mtbi, "time", "mtbi"),
        law=options.law,
        slice_chips=options.slice,
        down_s=quantity(options.down, "time", "down", zero=True),
        up_s=quantity(options.up, "time", "up", zero=True),
        repair_s=quantity(options.repair, "time", "repair", zero=True),
        restart_s=quantity(options.restart, "time", "restart", zero=True),
    )
    if chips < options.learners:
        raise ConfigError(f"chips={options.chips} must be at least learners={options.learners}")
    speeds = (1.0,) * (options.learners - options.slow) + (1 / (1 + options.slow_by),) * options.slow
    return compare.Job(
        chips=chips,
        learners=options.learners,
        quorum=options.quorum,
        failures=failures,
        speeds=speeds,
        step_s=quantity(options.step, "time", "step"),
    )


def _jobs(options: Goodput, job: compare.Job) -> Iterator[tuple[str, compare.Job]]:
    if options.sweep == "quorum":
        yield from ((f"K={k}", replace(job, quorum=k)) for k in range(1, job.learners + 1))
    elif options.sweep == "learners":
        counts = [2**i for i in range(9) if 2**i <= job.chips]
        yield from ((f"M={m}", replace(job, learners=m, quorum=min(job.quorum, m), speeds=())) for m in counts)
    elif options.sweep == "chips":
        sizes = [job.chips * 2.0**i for i in range(-3, 2) if job.chips * 2.0**i >= job.learners]
        yield from ((format_quantity(size, "count"), replace(job, chips=size)) for size in sizes)
    else:
        alone = replace(job, learners=1, quorum=0, speeds=())
        yield f"decoupled, M={job.learners}", job
        yield "waiting for all at every slot", replace(job, quorum=0, mode="streaming")
        yield "data-parallel, elastic", alone
        yield "data-parallel, restarted", replace(alone, failures=replace(job.failures, elastic=False))


def _figures(options: Goodput, name: str, job: compare.Job) -> dict[str, Any]:
    found = compare.simulate(job, seed=options.seed, days=options.days)
    return {"name": name} | dict(zip(("goodput", "uptime", "pace"), found, strict=True))


def _add_participation(options: Goodput, job: compare.Job, rows: list[dict[str, Any]]) -> None:
    """Simulate slot by slot, and add each quorum's participation to its row, with and without grace."""
    crowd = Crowd(
        speeds=job.speeds, variance=options.variance, step_s=job.step_s, failures=job.failures, chips=job.chips
    )
    base = job.config()
    quorums = range(1, job.learners + 1)
    configs = [with_quorum(base, k, grace=grace) for grace in (True, False) for k in quorums]
    seeds = range(options.seed, options.seed + SWEEP_SEEDS)
    outcomes = (run(crowd, configs, SWEEP_STEPS, seed=seed) for seed in tracked(seeds, SWEEP_SEEDS, "slot by slot"))
    shares = [100 * outcome.participation for outcome in outcomes]
    means = np.mean(shares, axis=0)
    for k, row in enumerate(rows):
        row["participation"] = float(means[k])
        row["participation_without_grace"] = float(means[k + job.learners])


def _text(options: Goodput, job: compare.Job, rows: list[dict[str, Any]]) -> str:
    head = ["", "goodput %", "time in which slots go on %", "pace of slots %"]
    slot_by_slot = "participation" in rows[0]
    lines = [head + (["taking part %", "without grace %"] if slot_by_slot else [])]
    for row in rows:
        texts = [row["name"], *(format_mean(row[key]) for key in ("goodput", "uptime", "pace"))]
        if slot_by_slot:
            texts += [f"{row[key]:.1f}" for key in ("participation", "participation_without_grace")]
        lines.append(texts)
    failure_interval = format_quantity(job.failures.mtbi_s / job.chips, "time")
    heading = (
        f"{format_quantity(job.chips, 'count')} chips, one fails every {failure_interval}; "
        f"at least {options.days} days each, plus or minus: 95% interval"
    )
    return f"{heading}\n{table(lines)}\npace: 100 is a slot for each of its turns in the steps of the fastest learner"


def format_mean(mean: Mean) -> str:
    """Format a mean with its confidence interval."""
    return f"{mean.value:.1f} ±{mean.within:.1f}"


# ---------------------------------------------------------------- the published tables


def published_tables(options: Goodput, failures: Failures) -> dict[str, Any]:
    """Simulate all published tables, and return their values."""
    count = sum(len(row) for row in published.table("goodput")["rows"].values())
    cells = list(tracked(compare.cells(options.seed, failures), count, "cells", quiet=options.json))
    predicted = [cell for cell in cells if cell.predicted]
    return {
        "cells": cells,
        "within_tolerance": {
            "cells": len(predicted),
            "simulated": sum(cell.near(cell.ours.value) for cell in predicted),
            "formula": sum(cell.near(cell.formula) for cell in predicted),
            "interpolated": sum(cell.near(cell.interpolated) for cell in predicted),
        },
        "unequal": _unequal(options.seed),
    }


def _picture(cells: Sequence[compare.Cell]) -> Figure:
    curves = []
    for row in dict.fromkeys(cell.row for cell in cells):
        row_cells = [cell for cell in cells if cell.row == row]
        points = [(cell.chips, cell.published) for cell in row_cells]
        name = row.replace("decoupled-", "decoupled, M=").replace("-elastic", ", elastic")
        curves.append(
            charts.Curve(name, [cell.chips for cell in row_cells], [cell.ours.value for cell in row_cells], points)
        )
    ticks = [(chips, format_quantity(chips, "count")) for chips in dict.fromkeys(cell.chips for cell in cells)]
    title = "Goodput when a chip fails once a year; circles: published"
    return charts.percentages(title, curves[::-1], ticks, "chips")


def _unequal(seed: int) -> list[dict[str, Any]]:
    """Simulate the paper's unequal fleet: 4 of 8 learners are 18% slower, with 10% variance and no failures."""
    paper = published.table("goodput")["heterogeneous"]
    slow = paper["slow"]
    speeds = (1.0,) * (paper["learners"] - slow) + (1 / (1 + paper["slow_by"]),) * slow
    crowd = Crowd(speeds=speeds, variance=paper["step_variance"])

    def locked(number: int) -> np.ndarray[Any, Any]:
        return 100 * np.array(locked_goodput(np.random.default_rng((seed, number)), crowd, LOCKED_SLOTS, 1))

    goodput, pace = sampled(locked, compare.WITHIN)
    rows = [
        {
            "name": "streaming, waits at every slot",
            "published": paper["goodput"]["K=8"],
            "goodput": goodput,
            "pace": pace,
            "participation": Mean(100.0, 0.0),
        }
    ]
    base = compare.Job(chips=8, learners=8).config()
    configs = [with_quorum(base, 8, grace=True), with_quorum(base, 1, grace=False), with_quorum(base, 1, grace=True)]

    def decoupled(number: int) -> np.ndarray[Any, Any]:
        found = run(crowd, configs, SWEEP_STEPS, seed=seed + number)
        return 100 * np.concatenate([found.pace, found.participation])

    figures = sampled(decoupled, 1.0, least=4)
    for i, (name, value) in enumerate((("K=8", None), ("K=1", 100), ("K=1 with grace", 100))):
        rows.append(
            {
                "name": f"decoupled, {name}",
                "published": value,
                "goodput": Mean(100.0, 0.0),
                "pace": figures[i],
                "participation": figures[i + 3],
            }
        )
    return rows


def _tables(found: dict[str, Any]) -> Iterator[str]:
    cells: list[compare.Cell] = found["cells"]
    match_counts = found["within_tolerance"]
    predicted = match_counts["cells"]
    simulated = match_counts["simulated"]
    by_formula = match_counts["formula"]
    interpolated = match_counts["interpolated"]
    rows = [
        [
            "goodput %: ours (published)",
            *(format_quantity(size, "count") for size in dict.fromkeys(cell.chips for cell in cells)),
        ]
    ]
    for name in dict.fromkeys(cell.row for cell in cells):
        fitted = "  fitted" if name in compare.FITTED else ""
        row_cells = [cell for cell in cells if cell.row == name]
        rows.append([name + fitted, *(f"{cell.ours.value:.1f} ({cell.published:g})" for cell in row_cells)])
    yield table(rows)
    yield (
        f"95% intervals: at most ±{max(cell.ours.within for cell in cells):.1f}. Within tolerance of the "
        f"{predicted} cells that were not fitted:\n{simulated} simulated, {by_formula} by the "
        f"formula 1 / (1 + 24 s x chips per learner / MTBI),\n{interpolated} by interpolation between the "
        "fitted rows. So this table proves little."
    )
    yield table(_unequal_rows(found["unequal"]))


def _unequal_rows(rows: Sequence[dict[str, Any]]) -> Iterator[list[str]]:
    yield ["4 of 8 learners slower by 18%", "goodput %", "published", "pace of slots %", "taking part %"]
    for row in rows:
        value = "" if row["published"] is None else f"{row['published']:g}"
        texts = [format_mean(row[key]) for key in ("goodput", "pace", "participation")]
        yield [row["name"], texts[0], value, *texts[1:]]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return run_module("benchmarks.paper.goodput", Goodput, goodput, argv)
