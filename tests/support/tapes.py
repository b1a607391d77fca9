"""Helpers that read, write and audit the tape of a run."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.run_end import write_summary
from atoll.monitor.view.reader import TapeFollower
from atoll.storage.tape.files import Tape, newest_file
from atoll.storage.tape.records import Record
from tests.support.paths import ROOT
from tests.support.views import fold


def tape_path(run: Path) -> Path:
    """Return the only tape file of a small run."""
    path = newest_file(run / "tape")
    assert path is not None, f"{run} has no tape"
    return path


def tape_lines(run: Path, kind: str = "") -> list[dict[str, Any]]:
    """Return the complete lines of one kind so far; by default, all except the head."""
    path = newest_file(run / "tape")
    text = "" if path is None else path.read_text()
    lines = [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]
    return [line for line in lines if line["kind"] == kind or (not kind and line["kind"] != "headline")]


def merged_slots(run: Path) -> list[int]:
    """Return the slots that produced a version, in commit order."""
    return [line["slot"] for line in tape_lines(run, "slotline") if line["merged"]]


def write_tape(folder: Path, records: Sequence[Record]) -> None:
    """Write a whole tape, as a syncer of term 1 would."""
    tape = Tape(folder, 1, "")
    for record in records:
        tape.append(record)
    tape.close()


def summarise_run(run: Path) -> None:
    """Write the summary of a run whose syncer was started without a command."""
    write_summary(run, summarise(fold(TapeFollower(run).records())))


def run_audit(run: Path | str) -> subprocess.CompletedProcess[str]:
    """Run `make audit` on an absolute path or a URL."""
    command = [sys.executable, "-m", "tools.audit", str(run)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def audit(run: Path) -> str:
    """Redo every merge of a run that kept its contributions, and return what it reports."""
    summarise_run(run)
    done = run_audit(run)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def pids_of(run: Path) -> dict[str, int]:
    """Return the process IDs that a run's launcher recorded, by name."""
    return {name: entry["pid"] for name, entry in json.loads((run / "processes.json").read_text()).items()}
