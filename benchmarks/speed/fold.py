"""How fast a tape becomes a read model: lines per second, whole and line by line as they come.

python -m benchmarks.speed.fold                       # 1,000,000 lines of 8 learners
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import tyro

from atoll.monitor.reader import Follower, fold_run
from atoll.monitor.run_view import RunView
from atoll.monitor.status import status
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.records import (
    ClosedLine,
    MemberLine,
    MergedContribution,
    QuorumLine,
    Record,
    ReportLine,
    RunLine,
    SlotLine,
    StagedFile,
    StartLine,
)
from atoll.storage.tape import Tape
from benchmarks.common import circumstances

FRAGMENTS, STEPS_PER_SLOT, STEP_NS = 8, 3, 100_000_000
HASH = "0" * 32


@dataclass(frozen=True, kw_only=True)
class Options:
    """Write such a tape, fold it, say how long it took."""

    lines: int = 1_000_000
    learners: int = 8
    redraws: int = 1000
    """Full status pictures made meanwhile, as a live view does."""


def tape(options: Options) -> Iterator[Record]:
    """An even run: per slot a report of each learner, then quorum, closed, slot and published."""
    per_slot = options.learners + 4
    slots = options.lines // per_slot
    settings = RunConfig(
        run_id="fold",
        steps=slots * STEPS_PER_SLOT,
        fragments=FRAGMENTS,
        interval=FRAGMENTS * STEPS_PER_SLOT,
        learners=options.learners,
    ).to_dict()
    yield RunLine(0, "", settings, "f", (1_000_000,) * FRAGMENTS, {}, ())
    names = [f"l{i}" for i in range(options.learners)]
    for name in names:
        yield MemberLine(0, SessionId(name, 1), "joining", "ready", Reason(ReasonCode.FIRST_PARAMETERS))
    yield StartLine(0, tuple(names), Reason(ReasonCode.ALL_READY))
    for slot in range(1, slots + 1):
        yield from one_slot(slot, names)


def one_slot(slot: int, names: list[str]) -> Iterator[Record]:
    """Its lines, in order."""
    now_ns, steps, fragment = slot * STEPS_PER_SLOT * STEP_NS, slot * STEPS_PER_SLOT, slot % FRAGMENTS
    for name in names:
        yield ReportLine(now_ns, SessionId(name, 1), steps, 1000 * steps, 2000.0 * steps, steps)
    count = len(names)
    ids = tuple(ContributionId(SessionId(name, 1), fragment, slot) for name in names)
    yield QuorumLine(now_ns, slot, count // 2, count, now_ns, 0, STEP_NS, 0, 0)
    yield ClosedLine(now_ns, slot, fragment, Reason(ReasonCode.NO_GRACE), 0, count, count, ids)
    merged = tuple(MergedContribution(each, Version(0, 0), 24, 24_000, steps, 1.0, HASH, 1.0, 0.7) for each in ids)
    n = slot // FRAGMENTS
    staged = (StagedFile("0000-1a.safetensors", {"theta": HASH, "momentum": HASH}),)
    yield SlotLine(now_ns, slot, fragment, Version(1, n), Version(1, n + 1), merged, staged, HASH, 1.0, 0, 0, 0.3, 1.2)


def main() -> int:
    options = tyro.cli(Options, description=__doc__)
    with tempfile.TemporaryDirectory() as name:
        run_dir = Path(name)
        writer = Tape(run_dir / "tape", 1, "")
        for record in tape(options):
            writer.append(record)
        writer.close()
        count = writer.lines
        began_s = time.perf_counter()
        view = fold_run(run_dir)
        whole_s = time.perf_counter() - began_s
        view, every = RunView(), max(1, count // options.redraws)
        began_s = time.perf_counter()
        for index, record in enumerate(Follower(run_dir).records()):
            view.feed(record)
            if index % every == 0:
                status(view)
        live_s = time.perf_counter() - began_s
    print(circumstances())
    print(f"{count:,} lines, {view.slots_closed:,} slots: folded in {whole_s:.1f} s ({count / whole_s:,.0f} lines/s)")
    print(f"with {options.redraws} status pictures meanwhile: {live_s:.1f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
