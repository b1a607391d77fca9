"""One epoch of shared data with learners that come, go, fail and differ in speed, in virtual time.

    python -m benchmarks.faults.shared_data

Prints how many rows the training loops received once, repeatedly or never, how far apart the learners finish the epoch,
and how long the sampler takes for a batch.
"""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any

from atoll.learner.data.leases import Leases
from atoll.learner.data.sampler import Sampler
from atoll.protocol.messages import RowRange, RowsGranted
from simulator.learner import SimLearner
from simulator.specs import MS, LearnerSpec, S
from simulator.world import Unchecked, World

ROWS = 1_000_000
BATCH = 64


class Reads(Unchecked):
    """Counts what the training loops receive."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.times = Counter[int]()
        self.last_ns: dict[str, int] = {}
        """Time at which each learner received its last row of the first epoch."""
        self._clock = world.clock

    def received_rows(self, learner: SimLearner, positions: Sequence[int]) -> None:
        """Count a batch."""
        self.times.update(positions)
        if positions and min(positions) < ROWS:
            self.last_ns[learner.session.name] = self._clock.now_ns


class CountedWorld(World):
    """A simulation that counts rows instead of checking the rules."""

    checkers_type = Reads


def kill_syncer(world: World) -> None:
    """Restart it after 2 s."""
    world.syncer.die(2 * S)


def stop(world: World, name: str) -> None:
    """Send SIGTERM to a learner."""
    learner = world.agents[name].learner
    assert learner is not None
    learner.terminate()


def epoch() -> None:
    """Simulate 2, then 6, then 3 learners with speeds from 1 to 4.

    Two are killed, one ends, one is offline for 45 s, and the syncer restarts.
    """
    speeds = (1, 4, 2, 3, 4, 2)
    learners = [
        LearnerSpec(
            name=f"l{i}",
            step_ns=400 * MS // speed,
            rows=BATCH,
            batches_ahead=4,
            joins_at_ns=0 if i < 2 else 120 * S,
        )
        for i, speed in enumerate(speeds)
    ]
    world = CountedWorld(
        seed=1, learners=learners, expected=2, steps=40_000, fragments=4, interval=24, dataset_rows=ROWS
    )
    reads: Any = world.checkers
    world.at(315 * S, lambda: world.agents["l5"].cut_control())
    world.at(300 * S, lambda: world.crash("l3"))
    world.at(330 * S, partial(kill_syncer, world))
    world.at(360 * S, lambda: world.agents["l5"].mend_control())
    world.at(420 * S, lambda: world.crash("l4"))
    world.at(480 * S, partial(stop, world, "l2"))
    world.run_until(lambda: world.syncer.core.data.ledger.next > 1.5 * ROWS, limit_s=10_000)
    times = Counter(reads.times[row] for row in range(ROWS))
    repeated, lost = sum(count for number, count in times.items() if number > 1), times[0]
    ends = sorted(reads.last_ns[name] / S for name in ("l0", "l1", "l5"))
    ledger = world.syncer.core.data.ledger
    print(f"{ROWS:,} rows: {times[1]:,} read once, {repeated:,} repeated, {lost:,} lost")
    print(f"repeated and lost: {(repeated + lost) / ROWS:.3%}; repeated according to the tape: {ledger.repeated:,}")
    print(f"the three remaining learners finish within {ends[-1] - ends[0]:.1f} s, after {ends[-1]:.0f} s")


class Granted(Leases):
    """A learner with leases for all rows."""

    def wait_for_rows(self) -> None:
        """Lease everything."""
        self.rows.granted(RowsGranted(1, (RowRange(0, ROWS),)))


def sampler() -> None:
    """Measure how long a batch of row numbers takes."""
    drawn = Sampler(range(ROWS))
    drawn.reader = Granted()
    rows, began_s = iter(drawn), time.perf_counter()
    for _ in range(ROWS // BATCH):
        list(islice(rows, BATCH))
    took_s = time.perf_counter() - began_s
    print(f"the sampler takes {1e6 * took_s * BATCH / ROWS:.0f} us for a batch of {BATCH} rows")


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    epoch()
    sampler()
