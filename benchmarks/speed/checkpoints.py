"""Measures whether checkpoints delay merges: the same large run with and without them, in turns (R39).

    python -m benchmarks.speed.checkpoints

Two learners are played from one buffer as fast as the syncer can merge; nothing is trained. The delay is the longest
time between two merges with checkpoints, minus that without. It needs 70 bytes of disk per parameter.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from itertools import pairwise
from pathlib import Path

from atoll.storage.checkpoints import TIMED, read_checkpoints
from atoll.storage.records import SlotLine
from atoll.storage.run_directory import CHECKPOINTS_FOLDER
from atoll.storage.tape import read_tape
from atoll.tensors.layout import Layout
from benchmarks.common import circumstances, write
from benchmarks.speed.large import FRAGMENTS, layout_of
from benchmarks.speed.players import Watched, play


def measure(layout: Layout, slots: int, folder: Path, *, checkpoints: bool) -> dict[str, float]:
    """Return the seconds between merges, without the first round."""
    words = ["--min-ready", "2", "--quorum", "2", "--steps", str(10**6), "--bits", "16"]
    words += ["--fragments", str(FRAGMENTS), "--interval", str(FRAGMENTS)]
    with tempfile.TemporaryDirectory(dir=folder) as name:
        run = Path(name) / "run"
        syncer = Watched(run, words)
        if not checkpoints:
            (run / CHECKPOINTS_FOLDER).touch()  # a file in place of the folder makes every attempt fail at once
        play(syncer.address, ["p0", "p1"], layout, slots)
        syncer.end()
        lines = [entry.record for entry in read_tape(run / "tape")]
        kept = len(read_checkpoints(run, TIMED))
    times_ns = [line.now_ns for line in lines if isinstance(line, SlotLine) and line.merged][FRAGMENTS:]
    gaps_s = [(after - before) / 1e9 for before, after in pairwise(times_ns)]
    return {"checkpoints": kept, "slot_s": round(statistics.fmean(gaps_s), 3), "longest_s": round(max(gaps_s), 3)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=200_000_000)
    parser.add_argument("--slots", type=int, default=240)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--dir", type=Path, default=Path("runs"))
    args = parser.parse_args()
    args.dir.mkdir(exist_ok=True)
    layout, found = layout_of(args.values), []
    for checkpoints in (False, True) * args.repeats:
        found.append(measure(layout, args.slots, args.dir, checkpoints=checkpoints))
        print(found[-1], flush=True)
    write("checkpoints", {**circumstances(), "values": layout.size, "slots": args.slots, "runs": found})


if __name__ == "__main__":
    main()
