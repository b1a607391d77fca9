"""Does anything grow in a long run? Memory, descriptors, threads and disk of every process, with slopes.

    python -m benchmarks.faults.soak --minutes 180

Four learners of a few parameters merge several times a second, so that three hours hold as many merges as months of a
large run. Memory is what a process does not share with others, also where it is swapped out. Slopes are those of a
straight line through the samples after the first tenth, in which caches fill.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import linear_regression

import psutil

from atoll.storage.directory.operator_requests import ask_to_stop
from atoll.testing.waiting import wait_for
from benchmarks.common import circumstances, running_job, write
from tests.support.launched_runs import merges

SAMPLE_S = 15.0
WARM_UP = 0.1
Samples = dict[str, list[tuple[float, float]]]
"""Points (hours, value) of each figure."""


def look(run: Path, launcher: psutil.Process) -> Iterator[tuple[str, float]]:
    """Yield the current figures of all processes, and of the run's directory."""
    names = {entry["pid"]: name for name, entry in json.loads((run / "processes.json").read_text()).items()}
    names[launcher.pid] = "atoll run"
    for process in (launcher, *launcher.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            name = names.get(process.pid) or f"{names.get(process.ppid(), 'another')}'s child"
            memory = process.memory_full_info()
            yield f"{name}: own MiB", (memory.uss + memory.swap) / 2**20
            yield f"{name}: descriptors", process.num_fds()
            yield f"{name}: threads", process.num_threads()
    for part in run.iterdir():
        with contextlib.suppress(FileNotFoundError):
            files = [path for path in (part, *part.rglob("*")) if path.is_file()]
            yield f"{part.name}: MiB on disk", sum(path.stat().st_size for path in files) / 2**20
            yield f"{part.name}: files", len(files)


def growth(points: list[tuple[float, float]]) -> str:
    """Return first value, last value, and the slope per hour."""
    settled = points[int(WARM_UP * len(points)) :]
    slope = linear_regression(*zip(*settled, strict=True)).slope if len(settled) > 1 else 0.0
    return f"{settled[0][1]:.1f} to {settled[-1][1]:.1f}, {slope:+.2f} per hour"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=180.0)
    hours = parser.parse_args().minutes / 60
    samples: Samples = defaultdict(list)
    with running_job("--learners", 4) as (run, process):
        wait_for(lambda: merges(run), "the first merges")
        launcher = psutil.Process(process.pid)
        began_s = time.monotonic()
        while (at := (time.monotonic() - began_s) / 3600) < hours:
            for name, value in look(run, launcher):
                samples[name].append((at, value))
            time.sleep(SAMPLE_S)
        count = len(merges(run))
        ask_to_stop(run)
        assert process.wait(120) == 0
    changed = {name: growth(points) for name, points in samples.items() if len({value for _, value in points}) > 1}
    write("soak", circumstances() | {"hours": hours, "merges": count, "changed": changed})


if __name__ == "__main__":
    main()
