"""Tapes of virtual worlds, with the first line that a real syncer's driver writes."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

from atoll.protocol.messages import ContributionId, SessionId
from atoll.storage.tape.records import Record, RunLine
from simulator.specs import LearnerSpec, S
from simulator.world import World
from tests.support import tapes


def equal(count: int, **spec: Any) -> list[LearnerSpec]:
    return [LearnerSpec(name=f"l{i}", **spec) for i in range(count)]


def world(learners: list[LearnerSpec], **settings: Any) -> World:
    """Return a finished run. Tests share it, so they must not change it."""
    return _finished(tuple(learners), **settings)


@cache
def _finished(learners: tuple[LearnerSpec, ...], **settings: Any) -> World:
    run = World(seed=3, learners=learners, **{"fragments": 4, "interval": 8, "steps": 160, **settings})
    run.run()
    return run


def tape_of(run: World) -> list[Record]:
    sizes = tuple(fragment.size for fragment in run.layout.fragments)
    first = RunLine(
        0, "now", run.config.to_dict(), run.layout.fingerprint, sizes, {"atoll": "0"}, (), plan=run.first_plan
    )
    return [first, *run.syncer.tape]


def write_tape(run_dir: Path, lines: list[Record]) -> Path:
    """Create a run directory that holds only a tape."""
    run_dir.mkdir(parents=True, exist_ok=True)
    tapes.write_tape(run_dir / "tape", lines)
    return run_dir


def work(name: str, generation: int, fragment: int, seq: int) -> ContributionId:
    """Return the ID of a contribution."""
    return ContributionId(SessionId(name, generation), fragment, seq)


def crashed(back_after_ns: int | None = 3 * S) -> World:
    """Return a finished run of three learners, in which l1 was killed."""
    run = World(seed=5, learners=equal(3), fragments=4, interval=8, steps=160)
    run.at(6 * S, lambda: run.crash("l1", back_after_ns=back_after_ns))
    run.run()
    return run
