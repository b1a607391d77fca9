"""The seconds that the long test files take in the gate. Started first, they leave no worker alone at the end."""

import json
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest

STORED = Path(__file__).parent.parent / "durations.json"
LONG_S = 10
"""Faster files are not stored."""


def load_durations(path: Path = STORED) -> dict[str, int]:
    """Return the seconds of each long file, by its path in the repository."""
    return json.loads(path.read_text())


def store_durations(reports: Iterable[pytest.TestReport], path: Path = STORED) -> None:
    """Update the files that have run, and keep the others."""
    measured: dict[str, float] = defaultdict(float)
    for report in reports:
        measured[report.fspath] += report.duration
    durations = load_durations(path) | measured
    longest_first = sorted(durations, key=durations.__getitem__, reverse=True)
    long_files = {file: round(durations[file]) for file in longest_first if durations[file] >= LONG_S}
    path.write_text(json.dumps(long_files, indent=2) + "\n")
