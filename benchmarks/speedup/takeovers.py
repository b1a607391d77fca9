"""What do takeovers cost in held-out loss, with checkpoints ten rounds apart?

    python -m benchmarks.speedup.takeovers

Four equal machines train the tiny GPT in virtual time. Three times, just before a checkpoint is due, the syncer's
machine is lost and a standby takes over. It begins without outer momentum.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from unittest.mock import patch

from atoll.protocol.config import INTERVAL
from atoll.storage.tape.records import RecoveredLine
from atoll.syncer.machine.lifecycle import checkpoints
from benchmarks.common import circumstances, write
from benchmarks.speedup.results import FLEETS, RECIPES, spread, task_of
from benchmarks.speedup.trial import STEP_NS, Trial, decoupled
from simulator.world import World

ROUND_NS = INTERVAL * STEP_NS
TAKEOVER_ROUNDS = (9.5, 19.5, 29.5)
OUTAGE_ROUNDS = 0.5
"""A takeover of 12 s, with steps of 1 s."""


def loss(seed: int, lr: float, *, takeovers: bool) -> float:
    """Return the held-out loss of one trial."""
    worlds = []

    def disturb(world: World) -> None:
        worlds.append(world)
        for rounds in TAKEOVER_ROUNDS if takeovers else ():
            world.at(int(rounds * ROUND_NS), lambda: world.syncer.die(int(OUTAGE_ROUNDS * ROUND_NS), machine=True))

    trial = Trial(machines=FLEETS["4"][1], steps=RECIPES["gpt"].steps, seed=seed, lr=lr)
    with patch.object(checkpoints, "wait_ns", lambda *_: 10 * ROUND_NS):
        outcome = decoupled(trial, task_of("gpt", Path()), disturb)
    fetched = sum(bool(line.learner) for line in worlds[0].records(RecoveredLine))
    print(f"seed {seed}: loss {outcome.loss:.4f}, {fetched} fragments from learners", flush=True)
    return outcome.loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--lr", type=float, default=RECIPES["gpt"].lr)
    args = parser.parse_args()
    pairs = [[loss(seed, args.lr, takeovers=each) for each in (False, True)] for seed in range(args.seeds)]
    figures = {
        "undisturbed": spread([calm for calm, _ in pairs], ".4f"),
        "change_percent": spread([100 * (disturbed / calm - 1) for calm, disturbed in pairs], "+.2f"),
    }
    write("takeovers", circumstances() | {"lr": args.lr} | figures)


if __name__ == "__main__":
    main()
