"""The run that is audited."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.launched_runs import SCRIPT


@pytest.fixture(scope="package")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A short run of two learners, one slow, in `overwrite` so that every outcome but lost occurs."""
    root = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:  # all workers share one run
        root = root.parent
    directory = root / "audited"
    with (root / "audited.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "summary.json").exists():
            train(directory)
    return directory


def train(directory: Path) -> None:
    options = (
        "--learners 2 --steps 64 --set interval=8 --set fragments=2 --set apply=overwrite --keep-contributions --quiet"
    )
    script = [str(SCRIPT), "--slow", "l2", "--step-s", "0.03"]
    command = [sys.executable, "-m", "atoll", "run", "--run", str(directory), *options.split(), *script]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=240)
    assert done.returncode == 0, done.stderr


@pytest.fixture
def copy(run: Path, tmp_path: Path) -> Path:
    target = tmp_path / "copy"
    shutil.copytree(run, target)
    return target
