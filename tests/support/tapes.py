"""The tape of a run as a test may look at it: parsed lines, and the file that a test may damage."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from atoll.monitor.analysis.summary import fold, summarise
from atoll.monitor.analysis.summary_file import write_summary
from atoll.monitor.view.reader import TapeFollower
from atoll.storage.tape.files import Tape, newest_file
from atoll.storage.tape.records import Record
from tests.support.paths import ROOT


def tape_path(run: Path) -> Path:
    """The only tape file of a small run."""
    path = newest_file(run / "tape")
    assert path is not None, f"{run} has no tape"
    return path


def tape_lines(run: Path, kind: str = "") -> list[dict[str, Any]]:
    """The whole lines so far, of one kind or all but the head."""
    path = newest_file(run / "tape")
    text = "" if path is None else path.read_text()
    found = [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]
    return [line for line in found if line["kind"] == kind or (not kind and line["kind"] != "headline")]


def merged_slots(run: Path) -> list[int]:
    """Slots that made a version, in the order of their commits."""
    return [line["slot"] for line in tape_lines(run, "slotline") if line["merged"]]


def write_tape(folder: Path, records: Sequence[Record]) -> None:
    """A whole tape at once, as a syncer of term 1 writes it."""
    tape = Tape(folder, 1, "")
    for record in records:
        tape.append(record)
    tape.close()


def summarise_run(run: Path) -> None:
    """Write the summary of a run whose syncer was started without a command."""
    write_summary(run, summarise(fold(TapeFollower(run).records())), print)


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
    """The processes of a run, by name, as its launcher tells them."""
    return {name: found["pid"] for name, found in json.loads((run / "processes.json").read_text()).items()}
