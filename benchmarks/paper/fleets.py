"""The paper's experiments on borrowed and on unequal machines (arXiv 2604.21428, Tables 4 and 5), as real training.

    python -m benchmarks.paper.fleets

All runs use the tuned pretraining recipe of `gap.py`, and train on its number of tokens.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean

from atoll.common.options import option
from atoll.protocol.config import check_between
from benchmarks.cli import run_module
from benchmarks.paper.published import table
from benchmarks.speedup.results import FLEETS, PRETRAINING, RESULTS, Job, Results, spread, stored_trials
from benchmarks.speedup.trial import Outcome

SCAVENGING = ("4", "4-8", "4-16")
UNEQUAL = (
    ("every learner waits for all (`mode=streaming`)", "mode=streaming merge=orthogonalize", "K=8"),
    ("quorum 1, without grace", "grace_factor=0 quorum=1", "K=1"),
    ("quorum 1, with grace", "quorum=1", "K=1+grace"),
)
"""Title, settings, and the paper's row. Its quorum of 8 makes learners wait, like our `mode=streaming`."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """Print the tables for borrowed and for unequal machines. Runs the trials that are not stored yet."""

    seeds: int = 3
    again: bool = option("Repeat the trials of Atoll. Baselines are kept.", False)


def _divided(fleet: str, learners: int, settings: str = "") -> Job:
    """Return Atoll's job, in which this many learners divide the recipe's batch."""
    job = PRETRAINING._replace(fleet=fleet, atoll=True, settings=f"interval=24 {settings}".strip())
    return job._replace(batch=1 / learners, batches=job.steps)


def _change(runs: Sequence[Outcome], base: Sequence[Outcome]) -> str:
    return spread([run.loss / other.loss - 1 for run, other in zip(runs, base, strict=True)], "+.2%")


def scavenging(results: Results, seeds: int) -> Iterator[str]:
    """Yield a table for four learners that are joined by borrowed ones for half of the tokens."""
    paper = table("goodput")["scavenging"]
    ours = results.of_seeds([_divided(fleet, 4) for fleet in SCAVENGING], seeds)
    elastic = PRETRAINING._replace(fleet=SCAVENGING[-1], batch=1 / 4, batches=PRETRAINING.steps)
    parallel = results.of_seeds([PRETRAINING, elastic], seeds)
    losses = (spread([run.loss for run in runs[0]], ".3f") for runs in (ours, parallel))
    yield "Scavenging. With four learners, the loss is {} with Atoll and {} data-parallel.\n".format(*losses)
    yield "| Learners | Time | Paper | Loss vs. four | Paper | Data-parallel, loss vs. four |\n" + "|---" * 6 + "|"
    for index, fleet in list(enumerate(SCAVENGING))[1:]:
        time = spread([run.time / base.time for run, base in zip(ours[index], ours[0], strict=True)], ".3f")
        published = paper["time"][paper["learners"].index(len(FLEETS[fleet][1]))]
        compared = f"{paper['loss_change_with_16']:+.2%}", _change(parallel[1], parallel[0])
        changes = _change(ours[index], ours[0]), *(compared if fleet == SCAVENGING[-1] else ("", ""))
        yield f"| {' | '.join((FLEETS[fleet][0], time, format(published, '.2f'), *changes))} |"
    yield ""


def unequal(results: Results, seeds: int) -> Iterator[str]:
    """Yield a table for eight learners of two speeds. Goodput is the share of their time in which they train."""
    paper = table("goodput")["heterogeneous"]
    rows = results.of_seeds([_divided("unequal", 8, settings) for _, settings, _ in UNEQUAL], seeds)
    speed = sum(machine.speed for machine in FLEETS["unequal"][1])
    yield f"Unequal hardware: {FLEETS['unequal'][0]}.\n"
    yield "| Run | Time in steps | Goodput | Paper | Loss | Loss vs. waiting | Paper's score |\n" + "|---" * 7 + "|"
    for (title, _, name), runs in zip(UNEQUAL, rows, strict=True):
        time = fmean(run.time for run in runs)
        goodput = fmean(run.steps / speed / run.time for run in runs)
        losses = spread([run.loss for run in runs], ".3f"), "" if runs is rows[0] else _change(runs, rows[0])
        published = f"{paper['goodput'][name]}%"
        score = str(paper["score"][name])
        yield f"| {' | '.join((title, f'{time:.0f}', f'{goodput:.0%}', published, *losses, score))} |"
    yield ""


def main(options: Options) -> int:
    """Train and print."""
    check_between("seeds", options.seeds, 1, 100)
    with stored_trials(RESULTS, again=options.again) as results:
        print("\n".join([*scavenging(results, options.seeds), *unequal(results, options.seeds)]))
    return 0


if __name__ == "__main__":
    sys.exit(run_module("benchmarks.paper.fleets", Options, main, None))
