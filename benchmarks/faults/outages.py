"""What it costs in loss that the syncer dies again and again, or that its disk loses the model.

    python -m benchmarks.faults.outages --steps 600 --kills 20 --seeds 3

The real core with real tensors on a virtual clock: two learners of `tiny`. In one run the syncer dies `kills` times; in
one its files are lost three times, and it goes on with what a learner holds, without momentum (protocol R12). An outage
lasts as long as a real one, 1.3 s (kills.py) in steps of 0.1 s, but no more than half of the time between
two. Learners train on meanwhile, and the run is as long in merges as it would have been; so each run is compared with
an uninterrupted one of the same number of tokens, not of the same settings.
"""

from __future__ import annotations

import argparse
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import torch

from atoll.plan.simulator.world import World
from benchmarks.common import circumstances, write
from benchmarks.recipe.data import load_corpus
from benchmarks.recipe.training import PRESETS
from benchmarks.speedup.tasks import Text
from benchmarks.speedup.trial import STEP_NS, Machine, Trial, decoupled

LEARNERS = 2
LOSSES_OF_FILES = 3
WAYS = ("killed", "files lost")


def trained(way: str, seed: int, steps: int, count: int, away: float) -> tuple[float, int]:
    """(held-out loss, tokens) of a run with so many outages of `away` steps."""

    def disturb(world: World) -> None:
        for number in range(1, count + 1):
            die = partial(world.syncer.die, int(away * STEP_NS), lost=way == "files lost")
            world.at(int(number * steps / (count + 1) * STEP_NS), die)  # type: ignore[arg-type]

    trial = Trial(machines=(Machine(),) * LEARNERS, steps=steps, seed=seed, lr=2e-3, settings={"merge": "average"})
    outcome = decoupled(trial, Text("tiny", load_corpus("stdlib"), inner="muon"), disturb)
    return outcome.loss, outcome.tokens


def pair(way: str, seed: int, steps: int, kills: int, away: float) -> dict[str, float]:
    """A run with outages and one without, of equal tokens."""
    torch.set_num_threads(1)
    count = kills if way == "killed" else LOSSES_OF_FILES
    loss, tokens = trained(way, seed, steps, count, min(away, steps / count / 2))
    per_step = LEARNERS * PRESETS["tiny"].batch * PRESETS["tiny"].length
    calm, calm_tokens = trained("", seed, round(tokens / per_step), 0, 0.0)
    change = round(100 * (loss / calm - 1), 2)
    return {"loss": round(loss, 4), "calm": round(calm, 4), "%": change, "tokens": tokens, "calm tokens": calm_tokens}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--away", type=float, default=13.0, help="steps that an outage lasts")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    parser.add_argument("--jobs", type=int, default=2)
    args = parser.parse_args()
    figures: dict[str, Any] = {"steps": args.steps, "kills": args.kills}
    with ProcessPoolExecutor(args.jobs) as pool:
        asked = {
            (way, seed): pool.submit(pair, way, seed, args.steps, args.kills, args.away)
            for seed in range(args.seeds)
            for way in args.ways
        }
        for (way, seed), each in asked.items():
            print(f"{way}, seed {seed}: {each.result()}", flush=True)
            figures.setdefault(way, []).append(each.result())
    write("outages", circumstances() | figures)


if __name__ == "__main__":
    main()
