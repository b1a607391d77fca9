"""A model of a billion parameters through the syncer: seconds per slot, bytes a second, and memory beside R27's sum.

    python -m benchmarks.speed.large
    python -m benchmarks.speed.large --values 1000000000 --memory 2G --slots 48

Four learners are played by one process, from one buffer; nothing is trained. The syncer runs under a limit of its
anonymous memory (RLIMIT_DATA): what R27 lists, and a tenth more. It needs 20 GB of disk for a billion parameters.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Any

from atoll.common.thread_pool import default_threads
from atoll.common.units import quantity
from atoll.syncer.machine.admission import memory_bytes_min
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import RANGE_VALUES
from benchmarks.common import circumstances, write
from benchmarks.speed.players import Watched, play

LEARNERS, FRAGMENTS = 4, 24
WIDTH = 4096
BASE_BYTES = 300 * 2**20
"""Python, gRPC and their threads, of a syncer that holds no tensor: half of it is reserved and never touched."""
IN_FLIGHT_BYTES = 48 * 2**20
"""Chunks of one learner on their way through gRPC, up and down, on all connections of its pools."""


def layout_of(values: int) -> Any:
    """Square matrices."""
    count = max(FRAGMENTS, values // WIDTH**2)
    return make_layout(
        [TensorSpec(f"t{i:04}", (WIDTH, values // count // WIDTH), "float32") for i in range(count)], FRAGMENTS
    )


def sum_of_r27(memory_bytes: int) -> int:
    """Anonymous memory: contributions, a few ranges per thread, what is on its way, and the process itself."""
    ranges = default_threads() * 3 * 4 * RANGE_VALUES
    return memory_bytes + ranges + LEARNERS * IN_FLIGHT_BYTES + BASE_BYTES


def measure(layout: Any, memory_bytes: int, slots: int, folder: Path, bits: str, *, limited: bool) -> dict[str, float]:
    words = ["--min-ready", str(LEARNERS), "--quorum", str(LEARNERS), "--steps", str(10**6), "--bits", bits]
    words += ["--fragments", str(FRAGMENTS), "--interval", str(FRAGMENTS), "--memory", f"{memory_bytes}B"]
    expected = sum_of_r27(memory_bytes)
    with tempfile.TemporaryDirectory(dir=folder) as name:
        syncer = Watched(Path(name) / "run", words, int(1.1 * expected) if limited else None)
        players = play(syncer.address, [f"p{i}" for i in range(LEARNERS)], layout, slots)
        syncer.end()
    closed_s = players[0].closed_s
    answers_ms = sorted(each for player in players for each in player.answers_ms)
    span_s = closed_s[-1] - closed_s[0]
    per_slot = 2 * LEARNERS * max(layout.payload_sizes("bf16"))
    return {
        "seconds_per_slot": round(span_s / (len(closed_s) - 1), 2),
        "merged_of_handed_in": round(sum(p.merged for p in players) / sum(p.uploaded for p in players), 2),
        "mb_per_s_both_ways": round(per_slot * (len(closed_s) - 1) / span_s / 1e6),
        "syncer_anonymous_gib": round(syncer.anonymous_bytes / 2**30, 2),
        "syncer_reserved_gib": round(syncer.data_bytes / 2**30, 2),
        "sum_of_r27_gib": round(expected / 2**30, 2),
        "answer_ms_median": round(answers_ms[len(answers_ms) // 2], 1),
        "answer_ms_99th": round(answers_ms[len(answers_ms) * 99 // 100], 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=10**9)
    parser.add_argument("--memory", default="2G")
    parser.add_argument("--bits", default="16", help="of the updates that the syncer makes; players always use bf16")
    parser.add_argument("--slots", type=int, default=48)
    parser.add_argument("--dir", type=Path, default=Path("runs"))
    parser.add_argument("--only", choices=["asked", "least"])
    parser.add_argument("--unlimited", action="store_true", help="let it take as much memory as it wants")
    args = parser.parse_args()
    args.dir.mkdir(exist_ok=True)
    layout = layout_of(args.values)
    least = memory_bytes_min(LEARNERS, layout.payload_sizes("bf16"))
    found = {}
    for name, memory_bytes in (("asked", int(quantity(args.memory, "size", "memory"))), ("least", least)):
        if args.only not in (None, name):
            continue
        found[name] = {"memory_gib": round(memory_bytes / 2**30, 2)}
        found[name] |= measure(layout, memory_bytes, args.slots, args.dir, args.bits, limited=not args.unlimited)
        print(name, found[name], flush=True)
    write("large", {**circumstances(), "values": layout.size, "slots": args.slots, **found})


if __name__ == "__main__":
    main()
