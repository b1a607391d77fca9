"""What lending a machine costs its owner, and what a yield costs the run.

    python -m benchmarks.speed.yielding owner   # time to exit, an owner's job, CPU and memory while waiting
    python -m benchmarks.speed.yielding lost    # work lost in 20 yields on a home line; needs root

`owner` needs a machine without GPUs on which nothing else runs.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from atoll.common.script_state import LENDER, STATE_FILE, TRAINED, read_state
from atoll.protocol.config import INTERVAL
from benchmarks.common import ROOT, circumstances, write
from tests.launcher.looking import pid_of
from tests.tapes import tape_lines
from tests.waiting import wait_for
from tests.wan.links import HUB, LINKS, network
from tests.wan.runs import STAND_IN, WanRun

JOB = "import sys\nfor _ in range(int(sys.argv[1])): sum(range(1_000_000))"
"""The owner's job, on every core."""
JOB_S, WAITING_S, EXITS = 60, 30, 5
IMPORTS_S = 5
"""Time that the launcher gets for its start, before its cost while waiting is measured."""
TRAIN = ROOT / "examples/language_model/train.py"


def start_job(rounds: int) -> list[subprocess.Popen[bytes]]:
    return [subprocess.Popen([sys.executable, "-c", JOB, str(rounds)]) for _ in os.sched_getaffinity(0)]


def job_s(rounds: int) -> float:
    """Return the duration of the owner's job."""
    began_s = time.monotonic()
    for process in start_job(rounds):
        process.wait()
    return time.monotonic() - began_s


@contextmanager
def running(*words: object, **environ: str) -> Iterator[psutil.Popen]:
    command = [sys.executable, "-m", "atoll", *map(str, words)]
    with psutil.Popen(command, env=os.environ | environ, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


def training(lent: Path) -> psutil.Process:
    """Return the next learner once it has trained for longer than it took to join, so that no longer wait follows."""
    wait_for(lambda: not (lent / "logs/b.state").exists() or read_state(lent / "logs/b.state") != TRAINED, "a start")
    wait_for(lambda: read_state(lent / "logs/b.state") == TRAINED, "a step")
    wait_for(lambda: psutil.pid_exists(pid_of(lent, "b")), "the new learner's PID")
    learner = psutil.Process(pid_of(lent, "b"))
    time.sleep(time.time() - learner.create_time() + 1)
    return learner


def exit_s(learner: psutil.Process) -> float:
    """Return the time from the start of the owner's job to the learner's exit."""
    began_s, job = time.monotonic(), start_job(10**9)
    while learner.is_running():
        time.sleep(0.02)
    took_s = time.monotonic() - began_s
    for process in job:
        process.kill()
        process.wait()
    return round(took_s, 2)


def waiting_cost(launcher: psutil.Process) -> dict[str, float]:
    time.sleep(IMPORTS_S)
    before_s = sum(launcher.cpu_times()[:4])
    time.sleep(WAITING_S)
    percent = 100 * (sum(launcher.cpu_times()[:4]) - before_s) / WAITING_S
    return {"percent_of_a_core": round(percent, 2), "resident_mb": round(launcher.memory_info().rss / 1e6, 1)}


def owner(folder: Path) -> dict[str, Any]:
    """Lend this machine to a run of the example's language model, and take it back by running a job."""
    rounds = round(1000 * JOB_S / job_s(1000))
    empty_s, run, lent = job_s(rounds), folder / "run", folder / "lent"
    with running("syncer", "--run", run, "--steps", 10**9, "--quiet"):
        wait_for((run / "ticket").exists, "the ticket")
        environ = {"ATOLL_JOIN": (run / "ticket").read_text(), "ATOLL_NAME": "b", "HOME": str(folder)}
        with running("run", "--when-idle", "--run", lent, TRAIN, **environ) as launcher:
            waiting = waiting_cost(launcher)
        with running("run", "--when-idle", "--idle-after", 2, "--run", lent, TRAIN, **environ):
            exits_s = [exit_s(training(lent)) for _ in range(EXITS)]
            training(lent)
            lent_s = job_s(rounds)
    times = {"empty_s": round(empty_s, 1), "lent_s": round(lent_s, 1), "ratio": round(lent_s / empty_s, 3)}
    return {"exit_s": exits_s, "owners_job": times, "waiting": waiting}


def lost(folder: Path, yields: int, values: float, step_s: float) -> dict[str, Any]:
    """Let a learner on a home line yield after every three intervals, beside one that keeps the run going."""
    with network([LINKS["home"]]) as (hub, [home]):
        run, state = WanRun(hub, folder, "--listen", f"{HUB}:7700", "--steps", 10**9), folder / "state"
        run.start(hub, "near", STAND_IN, values, step_s)
        for _ in range(yields):  # the launcher is left out, because it would wait ever longer after such short periods
            state.unlink(missing_ok=True)
            learner = run.start(
                home, "b", STAND_IN, values, step_s, **{LENDER: str(os.getpid()), STATE_FILE: str(state)}
            )
            wait_for(lambda: read_state(state) == TRAINED, "a step", of=learner)
            time.sleep(3 * INTERVAL * step_s)
            learner.terminate()
            learner.wait()
        wait_for(lambda: len(tape_lines(run.path, "sessionendline")) == yields, "the last merge")
    ends = {tuple(end["session"]): end for end in tape_lines(run.path, "sessionendline")}
    merged = [each for line in tape_lines(run.path, "slotline") for each in line["merged"]]
    last = [each for each in merged if each["own_step"] == ends.get(tuple(each["id"][0]), {}).get("steps")]
    whole = sum(end["tokens"] * len(end["lost"]) for end in ends.values())
    missing = sum(sum(end["lost"]) for end in ends.values())
    return {
        "steps_per_session": round(sum(end["steps"] for end in ends.values()) / yields, 1),
        "lost": round(missing / whole, 4),
        "lost_without_the_last_upload": round((missing + sum(each["c_tokens"] for each in last)) / whole, 4),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("owner", "lost"))
    parser.add_argument("--yields", type=int, default=20)
    parser.add_argument("--values", type=float, default=6e6, help="parameters of the model on the home line")
    parser.add_argument("--step", type=float, default=0.1, help="its seconds per step")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        figures = (
            owner(Path(folder)) if args.what == "owner" else lost(Path(folder), args.yields, args.values, args.step)
        )
    write(f"yielding-{args.what}", circumstances() | figures)


if __name__ == "__main__":
    main()
