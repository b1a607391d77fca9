"""Measures `atoll dashboard`: seconds until it shows a long run, and CPU time while people watch one.

    python -m benchmarks.speed.dashboard first                       # 64 learners, 10,000 slots
    python -m benchmarks.speed.dashboard watch                       # two learners on this machine, five watchers

A watcher requests the figures as often as the page does.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
from fold import Options, tape

from atoll.storage.tape import Tape
from benchmarks.common import ROOT, circumstances, write
from tests.tapes import merged_slots, pids_of
from tests.waiting import wait_for

REFRESH_S = 2.0
"""The same as REFRESH_MS in page.js."""
FIRST_GOAL_S, SYNCER_GOAL = 2.0, 0.02


@contextmanager
def atoll(*words: str | Path) -> Iterator[subprocess.Popen[str]]:
    """Run a command until the block ends."""
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT)])}
    command = [sys.executable, "-m", "atoll", *map(str, words)]
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate()


def address_of(dashboard: subprocess.Popen[str]) -> str:
    """Return the address of the page, once it is served."""
    assert dashboard.stdout is not None
    return dashboard.stdout.readline().split()[0]


def figures(address: str) -> Any:
    with urllib.request.urlopen(f"{address}/data.json", timeout=60) as answer:
        return json.load(answer)[0]


def first(learners: int, slots: int) -> dict[str, float]:
    """Return the seconds from the command to the first figures of every learner, and to those of the whole tape."""
    with tempfile.TemporaryDirectory() as folder:
        writer = Tape(Path(folder) / "tape", 1, "")
        for record in tape(Options(learners=learners, lines=slots * (learners + 4))):
            writer.append(record)
        writer.close()
        began_s = time.perf_counter()
        with atoll("dashboard", folder, "--listen", "127.0.0.1:0") as dashboard:
            address = address_of(dashboard)
            shown = figures(address)
            first_s = time.perf_counter() - began_s
            assert len(shown["learners"]) == learners
            assert shown["curve"]["loss"]
            while not shown["complete"]:
                shown = figures(address)
            whole_s = time.perf_counter() - began_s
            refresh_s = min(timed(address) for _ in range(3))
    return {"first_s": round(first_s, 2), "whole_s": round(whole_s, 1), "refresh_s": round(refresh_s, 3)}


def timed(address: str) -> float:
    began_s = time.perf_counter()
    figures(address)
    return time.perf_counter() - began_s


def watch(watchers: int, seconds: float) -> dict[str, float]:
    """Return the CPU use of the syncer, without and with watchers, and of the dashboard, as shares of a core."""
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder) / "run"
        script = ROOT / "examples" / "language_model" / "train.py"
        with atoll("run", "--run", run, "--learners", "2", "--steps", "1000000", script):
            wait_for(lambda: run.exists() and len(merged_slots(run)) >= 20, "20 merges")
            syncer = psutil.Process(pids_of(run)["syncer"])
            (alone,) = shares([syncer], seconds)
            with atoll("dashboard", run, "--listen", "127.0.0.1:0") as dashboard:
                address, over = address_of(dashboard), threading.Event()

                def look() -> None:
                    while not over.wait(REFRESH_S):
                        figures(address)

                threads = [threading.Thread(target=look) for _ in range(watchers)]
                for thread in threads:
                    thread.start()
                watched, page = shares([syncer, psutil.Process(dashboard.pid)], seconds)
                over.set()
                for thread in threads:
                    thread.join()
    return {"syncer_alone": alone, "syncer_watched": watched, "dashboard": page}


def shares(processes: list[psutil.Process], seconds: float) -> list[float]:
    """Return the share of a core that each process uses, measured for some seconds."""
    before = [sum(process.cpu_times()[:2]) for process in processes]
    time.sleep(seconds)
    after = [sum(process.cpu_times()[:2]) for process in processes]
    return [round((b - a) / seconds, 4) for a, b in zip(before, after, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("first", "watch"))
    parser.add_argument("--learners", type=int, default=64)
    parser.add_argument("--slots", type=int, default=10_000)
    parser.add_argument("--watchers", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=60)
    args = parser.parse_args()
    if args.what == "first":
        found = first(args.learners, args.slots)
        goals = {f"first figures <= {FIRST_GOAL_S:g} s": found["first_s"] <= FIRST_GOAL_S}
    else:
        found = watch(args.watchers, args.seconds)
        more = found["syncer_watched"] - found["syncer_alone"]
        goals = {f"watchers cost the syncer <= {SYNCER_GOAL:.0%} of a core": more <= SYNCER_GOAL}
    write(f"dashboard_{args.what}", {**circumstances(), **vars(args), **found, "goals": goals})


if __name__ == "__main__":
    main()
