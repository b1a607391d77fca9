"""Starts tests/scripts/staged_loop.py, and reads what it has trained."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from pathlib import Path

from tests.support.paths import SCRIPTS

LOOP = (sys.executable, str(SCRIPTS / "staged_loop.py"))


def configured_loop(folder: str) -> tuple[str, ...]:
    """Return a command that reads its recipe from the file FOLDER.config at each start."""
    return "sh", "-c", f"exec {shlex.join(LOOP)} {folder} $(cat {folder}.config)"


def steps_in(folder: Path) -> list[dict]:
    file = folder / "steps"
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def output_of(process: subprocess.Popen[str], code: int = 0) -> str:
    """Wait until a process has ended with this exit status."""
    output, _ = process.communicate(timeout=150)
    assert process.returncode == code, output
    return output
