"""Measures how a syncer's CPU time, memory and tape per slot grow with the number of learners.

    python -m benchmarks.speed.learners
    python -m benchmarks.speed.learners --learners 16 64 256 --slots 60

The learners are stand-ins in at most 4 processes, and connect with TLS. A slot waits for all of them.
"""

from __future__ import annotations

import argparse
import multiprocessing as mp
import tempfile
from pathlib import Path
from typing import Any

from atoll.tensors.layout import TensorSpec, make_layout
from benchmarks.common import circumstances, write
from benchmarks.speed.players import SyncerProcess, play

PROCESSES_MAX = 4
FRAGMENTS = 8
VALUES = 50_000
"""Values per fragment."""


def players_process(ticket: str, names: list[str], slots: int) -> None:
    play(ticket, names, small_layout(), slots)


def small_layout() -> Any:
    """Return the layout of a small model, so that the cost per learner dominates."""
    return make_layout([TensorSpec(f"t{i}", (VALUES,), "float32") for i in range(FRAGMENTS)], FRAGMENTS)


def measure(learners: int, slots: int) -> dict[str, float]:
    """Run a syncer with this many learners, and return its costs."""
    words = ["--expected-learners", str(learners), "--set", f"quorum={learners}", "--steps", str(10**6)]
    words += ["--set", f"fragments={FRAGMENTS}", "--set", f"interval={FRAGMENTS}"]
    with tempfile.TemporaryDirectory() as folder:
        syncer = SyncerProcess(Path(folder) / "run", words)
        before_s = syncer.cpu_s
        context = mp.get_context("spawn")
        count = min(PROCESSES_MAX, learners)
        names = [f"p{i:03}" for i in range(learners)]
        processes = [
            context.Process(target=players_process, args=(syncer.ticket, names[i::count], slots)) for i in range(count)
        ]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        cpu_s = syncer.cpu_s - before_s
        memory_bytes = syncer.popen.memory_info().rss
        syncer.end()
        tape_bytes = sum(path.stat().st_size for path in (Path(folder) / "run" / "tape").iterdir())
    return {
        "syncer_cpu_ms_per_slot": round(1e3 * cpu_s / slots, 1),
        "syncer_memory_mib": round(memory_bytes / 2**20),
        "tape_bytes_per_slot": round(tape_bytes / slots),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--learners", type=int, nargs="+", default=[4, 16, 64, 256])
    parser.add_argument("--slots", type=int, default=60)
    args = parser.parse_args()
    results = {}
    for learners in args.learners:
        results[learners] = measure(learners, args.slots)
        print(learners, results[learners], flush=True)
    write("learners", {**circumstances(), "slots": args.slots, "learners": results})


if __name__ == "__main__":
    main()
