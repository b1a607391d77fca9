"""A large model through the syncer: seconds per slot, memory and disk writes, and whether checkpoints delay merges.

    python -m benchmarks.speed.large
    python -m benchmarks.speed.large --values 100000000 --slots 2400 --set merge=rda

Four learners are played by one process, from one buffer, as fast as the syncer merges; nothing is trained. A billion
parameters need 16 GB of memory, and 400 s for each checkpoint. Unknown options go to `atoll syncer`.
"""

from __future__ import annotations

import argparse
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any

from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import CheckpointLine, SlotLine
from atoll.tensors.layout import TensorSpec, make_layout
from benchmarks.common import circumstances, write
from benchmarks.speed.players import WatchedSyncer, play

LEARNERS = 4
FRAGMENTS = 24
WIDTH = 4096


def layout_of(values: int) -> Any:
    """Return a layout of roughly square matrices with about this many values in total."""
    count = max(FRAGMENTS, values // WIDTH**2)
    return make_layout(
        [TensorSpec(f"t{i:04}", (WIDTH, values // count // WIDTH), "float32") for i in range(count)], FRAGMENTS
    )


def measure(layout: Any, slots: int, folder: Path, options: list[str]) -> dict[str, float]:
    words = ["--expected-learners", str(LEARNERS), "--set", f"quorum={LEARNERS}", "--steps", str(10**6)]
    words += ["--set", f"fragments={FRAGMENTS}", "--set", f"interval={FRAGMENTS}", "--set", "bits=16"]
    words += ["--set", "shards=1"]  # The players connect to a single process.
    words += ["--memory", "2G", *options]
    with tempfile.TemporaryDirectory(dir=folder) as name:
        syncer = WatchedSyncer(Path(name) / "run", words)
        players = play(syncer.ticket, [f"p{i}" for i in range(LEARNERS)], layout, slots)
        syncer.end()
        lines = [entry.record for entry in read_tape(Path(name) / "run" / "tape")]
    closed_s = players[0].closed_s
    answers_ms = sorted(answer_ms for player in players for answer_ms in player.answers_ms)
    span_s = closed_s[-1] - closed_s[0]
    written = [size for at_s, size in syncer.written if at_s >= closed_s[0]]
    bytes_per_slot = 2 * LEARNERS * sum(layout.payload_sizes("bf16")) / FRAGMENTS
    merged_ns = [line.now_ns for line in lines if isinstance(line, SlotLine) and line.merged]
    first, *_, last = (sample for sample in syncer.cpu if closed_s[0] <= sample[0] <= closed_s[-1])
    return {
        "syncer_cpu_s_per_slot": round((last[1] - first[1]) / (len(closed_s) - 1), 3),
        "event_loop_cpu_s_per_slot": round((last[2] - first[2]) / (len(closed_s) - 1), 3),
        "seconds": round(span_s),
        "seconds_per_slot": round(span_s / (len(closed_s) - 1), 3),
        "longest_gap_s": round(max(after - before for before, after in pairwise(merged_ns)) / 1e9, 2),
        "checkpoints": sum(isinstance(line, CheckpointLine) for line in lines),
        "disk_mb_per_s": round((written[-1] - written[0]) / span_s / 1e6, 1),
        "merged_of_handed_in": round(
            sum(player.merged for player in players) / sum(player.uploaded for player in players), 2
        ),
        "mb_per_s_both_ways": round(bytes_per_slot * (len(closed_s) - 1) / span_s / 1e6),
        "contributions_mb_per_s": round(bytes_per_slot / 2 * (len(closed_s) - 1) / span_s / 1e6),
        "resident_bytes_per_value": round(syncer.resident_bytes / layout.size, 2),
        "answer_ms_median": round(answers_ms[len(answers_ms) // 2], 1),
        "answer_ms_99th": round(answers_ms[len(answers_ms) * 99 // 100], 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=10**9)
    parser.add_argument("--slots", type=int, default=48)
    parser.add_argument("--dir", type=Path, default=Path("runs"))
    args, options = parser.parse_known_args()
    args.dir.mkdir(exist_ok=True)
    layout = layout_of(args.values)
    figures = measure(layout, args.slots, args.dir, options)
    write("large", {**circumstances(), "values": layout.size, "slots": args.slots, "options": options, **figures})


if __name__ == "__main__":
    main()
