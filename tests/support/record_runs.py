"""Records a paused and a killed run with the installed Atoll: `python -m tests.support.record_runs FOLDER`.

Run it once for each release, and never edit its results.
"""

from __future__ import annotations

import atexit
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from atoll.cli.rollback import checkpoints_of
from atoll.launcher.processes import atoll_command
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, merges
from tests.support.paths import SCRIPTS

SCRIPT = str(SCRIPTS / "stored_run.py")
SITES = ("berlin", "paris")
READ_LOG = "read.txt"
"""One line per step: its loss, and then its data."""
UNPUBLISHED = ("ticket", "key.pem", "logs", "steps", "processes.json", "*.lock")
"""Secrets, and files that describe the recording machine."""


def read_steps(log: Path) -> tuple[list[float], list[str]]:
    """Return the losses and the data in a log of the training script."""
    lines = [line.split() for line in log.read_text().splitlines()]
    return [float(line[0]) for line in lines], [item for line in lines for item in line[1:]]


def start_syncer(folder: Path, *options: str) -> subprocess.Popen[bytes]:
    command = atoll_command("syncer", "--run", "run", "--listen", "127.0.0.1:0", *FAST, *options)
    syncer = subprocess.Popen(command, cwd=folder)
    atexit.register(syncer.kill)
    wait_for((folder / "run/listening.json").exists, "the syncer", of=syncer)
    return syncer


def start_learner(folder: Path, data: str, ticket: str) -> subprocess.Popen[bytes]:
    environ = os.environ | {"ATOLL_JOIN": ticket, "ATOLL_NAME": "a"}
    return subprocess.Popen([sys.executable, SCRIPT, data, READ_LOG], cwd=folder, env=environ)


def record_paused(folder: Path) -> None:
    """Record two shards, file leases, a recipe, and two sites that are online at the pause."""
    syncer = start_syncer(folder, "--expected-learners", "2", "--set", "shards=2")
    learners = []
    for site in SITES:
        ticket = subprocess.check_output(atoll_command("ticket", "add", "run", site), cwd=folder, text=True)
        learners.append(start_learner(folder, "files", ticket))
    wait_for(lambda: len(merges(folder / "run")) >= 16, "some merges", of=syncer)
    syncer.terminate()
    for process in learners:
        process.kill()
    syncer.wait()


def record_killed(folder: Path) -> None:
    """Record row leases, quantized updates, and merges that are newer than the last checkpoint."""
    run = folder / "run"
    syncer = start_syncer(folder, "--steps", "240", "--set", "bits=4")
    learner = start_learner(folder, "rows", str(run))
    wait_for(lambda: merges(run) and checkpoints_of(run)[-1].slot >= 8, "a checkpoint", of=syncer)
    wait_for(lambda: merges(run)[-1].slot > checkpoints_of(run)[-1].slot + 1, "later merges", of=syncer)
    for process in (syncer, learner):
        process.kill()
        process.wait()


def publish(folder: Path, target: Path) -> None:
    shutil.copytree(folder, target, ignore=shutil.ignore_patterns(*UNPUBLISHED))
    for term in target.glob("run/terms/*"):
        term.write_text(term.read_text().replace(f'"{socket.gethostname()}"', '"recorder"'))


def main() -> None:
    for name, record in {"paused": record_paused, "killed": record_killed}.items():
        with TemporaryDirectory() as folder:
            record(Path(folder))
            publish(Path(folder), Path(sys.argv[1]) / name)


if __name__ == "__main__":
    main()
