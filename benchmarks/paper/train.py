"""`train`: model quality while learners fail."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from atoll.cli.tables import table
from atoll.common.options import option
from atoll.errors import ConfigError
from atoll.protocol.config import SEED_MAX, STEPS_MAX, between
from benchmarks import charts
from benchmarks.cli import as_json, run_module, tracked

SEEDS_MAX = 100
ROWS = 8


@dataclass(frozen=True, kw_only=True)
class Train:
    """Train small models for real, in virtual time and in one process, while learners are killed and come back.

    Every figure is the mean over seeds, with the standard deviation between them.
    """

    model: str = option("micro, mini or tiny: 0.04M, 0.13M or 0.9M parameters.", "tiny")
    learners: int = 4
    steps: int = option("Steps of each learner, without failures.", 200)
    every: float = option("Mean steps between two failures of one learner.", 100)
    away: int = option("Steps until a failed learner is back.", 20)
    quorum: int = option("K: learners that a merge needs; 0: the default.", 0)
    no_grace: bool = option("Slots close at once when they have their quorum.", False)
    sweep: bool = option("Every K, with and without grace, in place of the comparison with data-parallel.", False)
    seeds: int = option("How many runs each figure is the mean of.", 3)
    seed: int = option("The first seed; the others follow.", 0)
    json: bool = option("One JSON object.", False)
    picture: Path | None = option("Write a chart of the losses, as .svg or .png.")


def train(options: Train) -> int:
    """0 when all is printed."""
    between("learners", options.learners, 2, 64)
    between("steps", options.steps, 24, STEPS_MAX)
    between("seeds", options.seeds, 1, SEEDS_MAX)
    between("seed", options.seed, 0, SEED_MAX)
    if not 0 <= options.quorum <= options.learners:
        raise ConfigError(f"quorum={options.quorum} must be between 1 and learners={options.learners}")
    if options.sweep and (options.quorum or options.no_grace):
        raise ConfigError("sweep tries every quorum, with and without grace; omit --quorum and --no-grace")
    rows = _rows(options)
    print(as_json({"rows": rows}) if options.json else _told(options, rows))
    if options.picture is not None:
        dots = [charts.Dot(row["name"], row["loss"], row["deviation"]) for row in rows]
        charts.save(charts.dots("Held-out loss while learners fail", dots), options.picture)
    return 0


def _told(options: Train, rows: list[dict[str, Any]]) -> str:
    lines = [["", "loss", "time", "tokens"]]
    for row in rows:
        lines.append([row["name"], f"{row['loss']:.3f} ±{row['deviation']:.3f}", f"{row['time']:.0%}",
                      f"{row['tokens']:.0%}"])  # fmt: skip
    return (
        f"{options.model}, {options.learners} learners, {options.steps} steps, seeds: {options.seeds}; "
        f"a learner fails every {options.every:g} steps and is back after {options.away}\n{table(lines)}"
    )


def _rows(options: Train) -> list[dict[str, Any]]:
    import torch

    from benchmarks.paper.absences import Law
    from benchmarks.paper.failing import compare, quorums
    from benchmarks.recipe.data import load_corpus
    from benchmarks.speedup.tasks import Text
    from benchmarks.speedup.trial import Machine, Trial

    law = Law(every=options.every, away=options.away)
    task = Text(options.model, load_corpus("stdlib"))
    settings: dict[str, Any] = {"quorum": options.quorum}
    if options.no_grace:
        settings["grace_factor"] = 0.0
    trial = Trial(machines=(Machine(),) * options.learners, steps=options.steps, settings=settings)
    torch.set_num_threads(1)
    found: dict[str, list[Any]] = {}
    seeds = range(options.seed, options.seed + options.seeds)
    ways, count = (quorums, 2 * options.learners) if options.sweep else (compare, ROWS)
    runs = ((seed, row) for seed in seeds for row in ways(replace(trial, seed=seed), law, task))
    for _, row in tracked(runs, count * options.seeds, "runs", quiet=options.json):
        found.setdefault(row.name, []).append(row)
    return [
        {
            "name": name,
            "loss": fmean(row.loss for row in rows),
            "deviation": stdev(row.loss for row in rows) if len(rows) > 1 else 0.0,
            "time": fmean(row.time for row in rows),
            "tokens": fmean(row.tokens for row in rows),
        }
        for name, rows in found.items()
    ]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return run_module("benchmarks.paper.train", Train, train, argv)


if __name__ == "__main__":
    sys.exit(main())
