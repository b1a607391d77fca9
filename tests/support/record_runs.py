"""Records runs in several states with the installed Atoll: `python -m tests.support.record_runs FOLDER`.

Run it once for each release, and never edit its results.
"""

from __future__ import annotations

import atexit
import json
import os
import shutil
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from atoll.common.python_process import atoll_command
from atoll.common.script_state import DIVIDE_BY
from atoll.control.rollback import checkpoints_of
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, merges
from tests.support.paths import SCRIPTS

SCRIPT = str(SCRIPTS / "stored_run.py")
LOOP = str(SCRIPTS / "stored_loop.py")
STREAM = str(SCRIPTS / "stored_stream.py")
STREAM_KINDS = ("files", "batches", "one_way", "rows", "seed")
SITES = ("berlin", "paris")
READ_LOG = "read.txt"
"""One line per step: its loss, and then its data."""
UNPUBLISHED = ("ticket", "key.pem", "logs", "steps", "processes.json", "*.lock", "*.tar", ".gitignore")
"""Secrets, files about the recording machine, data that the scripts write again, and what would hide a run from git."""


def read_steps(log: Path) -> tuple[list[float], list[str]]:
    """Return the losses and the data in a log of the training script."""
    lines = [line.split() for line in log.read_text().splitlines()]
    return [float(line[0]) for line in lines], [item for line in lines for item in line[1:]]


def read_positions(log: Path) -> list[dict]:
    """Return the position of each step that stored_loop.py has appended to this log."""
    file = Path(f"{log}.jsonl")
    complete_lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [json.loads(line) for line in complete_lines]


def run_atoll(folder: Path, *words: str) -> None:
    subprocess.run(atoll_command(*words), cwd=folder, check=True)


def start_syncer(folder: Path, *options: str) -> subprocess.Popen[bytes]:
    command = atoll_command("syncer", "--run", "run", "--listen", "127.0.0.1:0", *FAST, *options)
    syncer = subprocess.Popen(command, cwd=folder)
    atexit.register(syncer.kill)
    wait_for((folder / "run/listening.json").exists, "the syncer", of=syncer)
    return syncer


def start_learner(folder: Path, ticket: str, *command: str, divide_by: str = "") -> subprocess.Popen[bytes]:
    environ = os.environ | {"ATOLL_JOIN": ticket, "ATOLL_NAME": "a", DIVIDE_BY: divide_by}
    return subprocess.Popen([sys.executable, *command, READ_LOG], cwd=folder, env=environ)


def start_loop(folder: Path, steps: int, batch: int) -> subprocess.Popen[bytes]:
    return start_learner(folder, str(folder / "run"), LOOP, str(steps), str(batch))


def wait_for_progress(folder: Path, progress: float, loop: subprocess.Popen[bytes]) -> None:
    def has_arrived() -> bool:
        return any(step["progress"] >= progress for step in read_positions(folder / READ_LOG))

    wait_for(has_arrived, f"a progress of {progress:.0%}", of=loop)


def pause(syncer: subprocess.Popen[bytes], *learners: subprocess.Popen[bytes]) -> None:
    syncer.terminate()
    for learner in learners:
        learner.kill()
    syncer.wait()


def record_paused(folder: Path) -> None:
    """Record two shards, file leases, a recipe, and two sites that are online at the pause."""
    syncer = start_syncer(folder, "--expected-learners", "2", "--set", "shards=2")
    learners = []
    for site in SITES:
        ticket = subprocess.check_output(atoll_command("ticket", "add", "run", site), cwd=folder, text=True)
        learners.append(start_learner(folder, ticket, SCRIPT, "files"))
    wait_for(lambda: len(merges(folder / "run")) >= 16, "some merges", of=syncer)
    pause(syncer, *learners)


def record_killed(folder: Path) -> None:
    """Record row leases, quantized updates, and merges that are newer than the last checkpoint."""
    run = folder / "run"
    syncer = start_syncer(folder, "--steps", "240", "--set", "bits=4")
    learner = start_learner(folder, str(run), SCRIPT, "rows")
    wait_for(lambda: merges(run) and checkpoints_of(run)[-1].slot >= 8, "a checkpoint", of=syncer)
    wait_for(lambda: merges(run)[-1].slot > checkpoints_of(run)[-1].slot + 1, "later merges", of=syncer)
    for process in (syncer, learner):
        process.kill()
        process.wait()


def record_epochs(folder: Path) -> None:
    """Record a run of three epochs, paused in its second."""
    syncer = start_syncer(folder)
    learner = start_learner(folder, str(folder / "run"), SCRIPT, "epochs")
    wait_for(lambda: len(merges(folder / "run")) >= 24, "the second epoch", of=syncer)
    pause(syncer, learner)


def record_rolled_back(folder: Path) -> None:
    """Record a rollback with a halved learning rate, a greater length, and a second term that was paused."""
    run = folder / "run"
    syncer = start_syncer(folder, "--steps", "200")
    learner = start_learner(folder, str(run), SCRIPT, "rows")
    wait_for(lambda: merges(run) and checkpoints_of(run)[-1].slot >= 8, "a checkpoint", of=syncer)
    pause(syncer, learner)
    run_atoll(folder, "rollback", "run", "--to", str(checkpoints_of(run)[1].slot), "--lr-scale", "0.5")
    merge_count = len(merges(run))
    (run / "listening.json").unlink()
    syncer = start_syncer(folder)
    learner = start_learner(folder, str(run), SCRIPT, "rows")
    wait_for(lambda: len(merges(run)) > merge_count, "a merge", of=syncer)
    run_atoll(folder, "set", "run", "steps=240")
    pause(syncer, learner)


def record_two_stages(folder: Path) -> None:
    """Record 400 steps of 8 rows with a halved learning rate, which then become 200 steps of 16 rows."""
    syncer = start_syncer(folder)
    loop = start_loop(folder, 400, 8)
    wait_for_progress(folder, 0.1, loop)
    run_atoll(folder, "set", "run", "lr-scale=0.5")
    wait_for_progress(folder, 0.2, loop)
    with subprocess.Popen(atoll_command("resume", "run", "--new-recipe", "--yes"), cwd=folder):
        loop.wait()
        loop = start_loop(folder, 200, 16)
    wait_for_progress(folder, 0.6, loop)
    pause(syncer, loop)


def record_new_fork(folder: Path) -> None:
    """Record a fork that was never started. Its parent had trained 30% of 400 steps of 8 rows."""
    with TemporaryDirectory() as name:
        parent = Path(name)
        syncer = start_syncer(parent)
        loop = start_loop(parent, 400, 8)
        wait_for_progress(parent, 0.3, loop)
        pause(syncer, loop)
        run_atoll(parent, "fork", "run", str(folder / "run"))
        for log in parent.glob(f"{READ_LOG}*"):
            shutil.copy(log, folder)


def record_trained_fork(folder: Path) -> None:
    """Record a fork that its owner has shortened to 300 steps, and trained to 60%."""
    record_new_fork(folder)
    syncer = start_syncer(folder, "--steps", "300")
    loop = start_loop(folder, 300, 8)
    wait_for_progress(folder, 0.6, loop)
    pause(syncer, loop)


def record_stream(kind: str, folder: Path) -> None:
    """Record a run over a stream, paused after half of its steps."""
    syncer = start_syncer(folder)
    divide_by = kind if kind in ("rows", "seed") else ""
    learner = start_learner(folder, str(folder / "run"), STREAM, kind, divide_by=divide_by)
    log = folder / READ_LOG
    wait_for(lambda: log.exists() and log.read_text().count("\n") >= 120, "half of the steps", of=learner)
    pause(syncer, learner)


RECORDERS = {
    "paused": record_paused,
    "killed": record_killed,
    "epochs": record_epochs,
    "rolled_back": record_rolled_back,
    "two_stages": record_two_stages,
    "new_fork": record_new_fork,
    "trained_fork": record_trained_fork,
    **{f"stream_{kind}": partial(record_stream, kind) for kind in STREAM_KINDS},
}


def publish(folder: Path, target: Path) -> None:
    shutil.copytree(folder, target, ignore=shutil.ignore_patterns(*UNPUBLISHED))
    for term in target.glob("run/terms/*"):
        term.write_text(term.read_text().replace(f'"{socket.gethostname()}"', '"recorder"'))


def main() -> None:
    for name, record in RECORDERS.items():
        with TemporaryDirectory() as folder:
            record(Path(folder))
            publish(Path(folder), Path(sys.argv[1]) / name)


if __name__ == "__main__":
    main()
