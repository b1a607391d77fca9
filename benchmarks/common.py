"""Helpers that record a benchmark's results with the commit, the versions and the hardware."""

from __future__ import annotations

import json
import os
import platform
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

import atoll

ROOT = Path(__file__).parent.parent
OUT = ROOT / "benchmarks" / "out"


def circumstances() -> dict[str, Any]:
    """Return the commit (with `+` if the code has changed, empty without git), versions, processor and cores."""

    def git(*words: str) -> str:
        if shutil.which("git") is None:
            return ""
        return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()

    names = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    return {
        "commit": git("rev-parse", "--short", "HEAD") + ("+" if git("status", "--porcelain", ":!docs") else ""),
        "atoll": atoll.__version__,
        "torch": str(torch.__version__),
        "python": platform.python_version(),
        "processor": names[0].split(":")[1].strip() if names else platform.processor(),
        "cores": os.cpu_count(),
    }


@contextmanager
def running_job(*words: Any) -> Iterator[tuple[Path, subprocess.Popen[bytes]]]:
    """Yield the directory and the launcher of a small run that goes on until it is stopped. words: more arguments."""
    from tests.support.launched_runs import FAST, SCRIPT

    with tempfile.TemporaryDirectory(prefix="atoll-benchmark-") as folder:
        run = Path(folder) / "run"
        words = ("--run", run, "--steps", 10**9, *FAST, "--plain", *words, SCRIPT, "--step-s", 0.1)
        process = subprocess.Popen([sys.executable, "-m", "atoll", "run", *map(str, words)], stdout=subprocess.DEVNULL)
        try:
            yield run, process
        finally:
            process.terminate()  # `atoll run` then stops its child processes.
            process.wait()


def median_interval(values: Sequence[float]) -> tuple[float, float, float]:
    """Return the median and the bounds of its distribution-free 95% interval, from order statistics."""
    ordered = sorted(values)
    count = len(ordered)
    half = 1.96 * count**0.5 / 2
    low = int(count / 2 - half)
    high = int(count / 2 + half)
    return statistics.median(ordered), ordered[max(0, low)], ordered[min(count - 1, high)]


def print_table(rows: Iterator[dict[str, object]]) -> list[dict[str, object]]:
    """Print a table in Markdown as its rows arrive, and return them."""
    printed_rows: list[dict[str, object]] = []
    for row in rows:
        header = "" if printed_rows else f"\n| {' | '.join(row)} |\n{'|---' * len(row)}|\n"
        print(f"{header}| {' | '.join(map(str, row.values()))} |", flush=True)
        printed_rows.append(row)
    return printed_rows


def write(name: str, figures: dict[str, Any], *, quiet: bool = False) -> None:
    """Store the figures in benchmarks/out/<name>.json, and print them, or only the path if `quiet`."""
    OUT.mkdir(exist_ok=True)
    (OUT / f"{name}.json").write_text(json.dumps(figures, indent=1) + "\n")
    print(f"\nStored in {OUT.relative_to(ROOT)}/{name}.json" if quiet else json.dumps(figures, indent=1))
