"""What do takeovers cost in held-out loss, with checkpoints ten rounds apart?

    python -m benchmarks.speedup.takeovers

Four equal machines train the tiny GPT in virtual time. Three times, just before a checkpoint is due, the syncer's
machine is lost and a standby takes over. It estimates the momentum, or for comparison begins without one.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from unittest.mock import patch

from atoll.method.outer_step import Estimate
from atoll.protocol.config import INTERVAL
from atoll.storage.tape.records import RecoveredLine
from atoll.syncer.machine.lifecycle import checkpoints
from atoll.syncer.machine.recovery import restore as recovery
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
    calm, estimated = ([loss(seed, args.lr, takeovers=each) for seed in range(args.seeds)] for each in (False, True))
    with patch.object(recovery, "estimate_momentum", lambda *_: Estimate(0.0, 0.0)):
        fresh = [loss(seed, args.lr, takeovers=True) for seed in range(args.seeds)]
    changes = {
        name: spread([100 * (each / base - 1) for each, base in zip(losses, calm, strict=True)], "+.2f")
        for name, losses in (("estimated_momentum_percent", estimated), ("no_momentum_percent", fresh))
    }
    write("takeovers", circumstances() | {"lr": args.lr, "undisturbed": spread(calm, ".4f")} | changes)


if __name__ == "__main__":
    main()
