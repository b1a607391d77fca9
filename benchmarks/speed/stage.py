"""What it takes to make a merge durable, beside a plain write and fdatasync of the same bytes.

    python -m benchmarks.speed.stage
    python -m benchmarks.speed.stage --values 4000000 --pairs 20 --dir /where/runs/lie

Both sides write two tensors of fp32 to a file that is there already, sync it, and sync its directory. In alternating
pairs, since a disk is never the same twice. Not for a folder in memory: a sync costs nothing there.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path

import numpy as np

from atoll.common.atomic_files import sync_directory
from atoll.protocol.messages import Version
from atoll.storage.staged_files import Staging
from atoll.tensors.hashing import digest
from atoll.tensors.layout import Fragment
from atoll.tensors.ranges import RANGE_VALUES
from benchmarks.common import circumstances, median_interval, write

GOAL = 1.2


def staged(folder: Path, values: np.ndarray, digests: list[bytes]) -> float:
    """Seconds, as the syncer does it; the digests are the merge's."""
    started = time.perf_counter()
    staging = Staging(folder, "ours", len(values))
    for tensor in ("theta", "momentum"):
        for start in range(0, len(values), RANGE_VALUES):
            staging.write(tensor, start, values[start : start + RANGE_VALUES])
    staging.finish(Fragment(0, ()), Version(1, 1), 1, (digests, digests))
    staging.close()
    return time.perf_counter() - started


def plainly(folder: Path, values: np.ndarray) -> float:
    """Seconds of write and fdatasync."""
    started = time.perf_counter()
    fd = os.open(folder / "plain", os.O_WRONLY | os.O_CREAT, 0o644)
    for _ in range(2):
        for start in range(0, len(values), RANGE_VALUES):
            os.write(fd, values[start : start + RANGE_VALUES].data)
    os.fdatasync(fd)
    os.close(fd)
    sync_directory(folder)
    return time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=4_000_000)
    parser.add_argument("--pairs", type=int, default=20)
    parser.add_argument("--dir", type=Path, default=Path("runs"))
    args = parser.parse_args()
    args.dir.mkdir(exist_ok=True)
    values = np.random.default_rng(0).standard_normal(args.values, dtype=np.float32)
    digests = [
        digest(values[start : start + RANGE_VALUES].view(np.uint8).data)
        for start in range(0, args.values, RANGE_VALUES)
    ]
    ratios, rates = [], []
    with tempfile.TemporaryDirectory(dir=args.dir) as name:
        folder = Path(name)
        for _ in range(2):
            staged(folder, values, digests)
            plainly(folder, values)
        for pair in range(args.pairs):
            if pair % 2:
                ours, theirs = staged(folder, values, digests), plainly(folder, values)
            else:
                theirs, ours = plainly(folder, values), staged(folder, values, digests)
            ratios.append(ours / theirs)
            rates.append(2 * values.nbytes / ours / 1e6)
    median, low, high = median_interval(ratios)
    figures = {"values": args.values, "pairs": args.pairs, "mb_per_s": round(median_interval(rates)[0])}
    ratio = {"median": round(median, 3), "low95": round(low, 3), "high95": round(high, 3)}
    goals = {f"staged over plain <= {GOAL}": median <= GOAL}
    write("stage", {**circumstances(), **figures, "staged_over_plain": ratio, "goals": goals})


if __name__ == "__main__":
    main()
