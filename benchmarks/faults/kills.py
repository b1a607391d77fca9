"""Syncers and shards that are killed again and again: what it costs, and that nothing is lost or counted twice.

    python -m benchmarks.faults.kills series --runs 10 --kills 20
    python -m benchmarks.faults.kills long --minutes 30

`series`: two learners of a few parameters. Half of the kills are at named points of the code, in turn. The others come
after a random number of merges, and the time from there to the next merge is taken. Every second run has two shards.
After each run all books must add up, nothing may count twice, and every merge is done again from what was kept.
`long`: `atoll run` with two learners of a few parameters and two shards; three kills of the syncer and three of a
shard. The learners sleep for most of each step, as on an accelerator: they leave the processor to the others.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from itertools import cycle
from pathlib import Path
from typing import Any

from atoll.storage.directory.operator_requests import ask_to_stop
from benchmarks.common import ROOT, circumstances, write
from tests.end_to_end.test_reconnect import FAST, counts_add_up
from tests.end_to_end.test_restart import FAIL_POINTS, merged_slots, nothing_counts_twice
from tests.end_to_end.test_shards import FAIL_POINTS as SHARD_POINTS
from tests.launcher.looking import SCRIPT
from tests.ports import free_port
from tests.tapes import audit, pids_of

POLL_S = 0.05
PATIENCE_S = 120.0


class Run:
    """One run, and who works for it."""

    def __init__(self, folder: Path, shards: int, steps: int) -> None:
        self.folder, self._shards = folder, shards
        self._port = free_port()
        self._settings = {**FAST, "steps": steps, "learners": 2, "fragments": 4, "shards": shards}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.start("syncer")
        for number in range(shards if shards > 1 else 0):
            self.start(f"shard{number}")
        self.learners = [self._begin("learner", address=self._address, name=name) for name in "ab"]

    @property
    def _address(self) -> str:
        return f"127.0.0.1:{self._port}"

    def _begin(self, kind: str, **options: Any) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "tests.end_to_end.process", kind, json.dumps(options)]
        environ = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT)])}
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        return subprocess.Popen(command, env=environ, **quiet)  # type: ignore[call-overload,no-any-return]

    def start(self, name: str, dies: Any = None) -> subprocess.Popen[bytes]:
        """The syncer or a shard, another of which has died."""
        run_dir = str(self.folder)
        if name == "syncer":
            resume = (self.folder / "run.toml").exists()
            options = {"settings": self._settings, "port": self._port, "resume": resume}
        else:
            options = {"syncer": self._address, "number": int(name.removeprefix("shard"))}
        kind = "syncer" if name == "syncer" else "shard"
        self.processes[name] = self._begin(kind, run_dir=run_dir, dies=dies, **options)
        return self.processes[name]

    def merges(self) -> int:
        return len(merged_slots(self.folder)) if (self.folder / "tape").exists() else 0

    def wait_for_merges(self, count: int) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while self.merges() < count:
            assert time.monotonic() < deadline, f"no merge in {PATIENCE_S:.0f} s"
            time.sleep(POLL_S)


def one(folder: Path, shards: int, kills: int, chance: random.Random, points: Any) -> list[float]:
    """Seconds from each random kill to the next merge."""
    run = Run(folder, shards, steps=100_000)
    try:
        return play(run, shards, kills, chance, points)
    finally:
        for process in (*run.learners, *run.processes.values()):
            process.kill()
            process.wait()


def play(run: Run, shards: int, kills: int, chance: random.Random, points: Any) -> list[float]:
    """The run, from its start to its end."""
    took, folder = [], run.folder
    names = ["syncer", *(f"shard{number}" for number in range(shards if shards > 1 else 0))]
    run.wait_for_merges(3)
    for kill in range(kills):
        name = names[kill % len(names)]
        if kill % 2:
            run.processes[name].kill()
            run.processes[name].wait()
            dies = next(points[_points_of(name, shards)])
            assert run.start(name, dies).wait(PATIENCE_S) == -signal.SIGKILL, dies
            run.start(name)
            continue
        run.wait_for_merges(run.merges() + chance.randrange(1, 12))
        run.processes[name].kill()
        run.processes[name].wait()
        before, began = run.merges(), time.monotonic()
        run.start(name)
        run.wait_for_merges(before + 1)
        took.append(time.monotonic() - began)
    run.wait_for_merges(run.merges() + 1)
    ask_to_stop(run.folder)
    everyone = [*run.learners, *run.processes.values()]
    assert all(process.wait(PATIENCE_S) in (0, 130) for process in everyone)
    nothing_counts_twice(folder)
    counts_add_up(folder)
    print(f"{folder.name}: {kills} kills, {shards} shards; {audit(folder)}", flush=True)
    return took


def _points_of(name: str, shards: int) -> str:
    """Which points a process can die at: a syncer with shards of their own merges nothing itself."""
    if name != "syncer":
        return "shard"
    return "syncer" if shards == 1 else "syncer of shards"


def series(runs: int, kills: int) -> None:
    points = {
        "syncer": cycle(FAIL_POINTS),
        "syncer of shards": cycle([point for point in FAIL_POINTS if ".shard." not in point[1]]),
        "shard": cycle(SHARD_POINTS),
    }
    took: list[float] = []
    with tempfile.TemporaryDirectory(prefix="atoll-kills-") as folder:
        for number in range(runs):
            took += one(Path(folder) / f"run{number}", 1 + number % 2, kills, random.Random(number), points)
    took.sort()
    figures = {"runs": runs, "kills": runs * kills, "timed": len(took), "median_s": round(took[len(took) // 2], 2)}
    figures |= {"p95_s": round(took[int(0.95 * (len(took) - 1))], 2), "longest_s": round(took[-1], 2)}
    write("kills-series", circumstances() | figures)


def long(minutes: float) -> None:
    with tempfile.TemporaryDirectory(prefix="atoll-kills-") as folder:
        run = Path(folder) / "run"
        words = ["--run", str(run), "--learners", "2", "--shards", "2", "--steps", "1000000", "--keep-contributions"]
        command = [sys.executable, "-m", "atoll", "run", *words, "--plain", str(SCRIPT), "--step-s", "0.2"]
        began = time.monotonic()
        train = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        for turn, name in enumerate(("syncer", "shard0", "syncer", "shard1", "syncer", "shard0"), 1):
            time.sleep(max(0.0, began + turn * minutes * 60 / 7 - time.monotonic()))
            os.kill(pids_of(run)[name], signal.SIGKILL)
        time.sleep(max(0.0, began + minutes * 60 - time.monotonic()))
        ask_to_stop(run)
        train.wait(PATIENCE_S)
        summary = json.loads((run / "summary.json").read_text())
        audit = subprocess.run([sys.executable, ROOT / "tools" / "audit.py", run], capture_output=True, text=True)
        wanted = ("wall_s", "slots", "training_uptime", "merge_uptime", "blocked_s", "yield", "train_loss", "sessions")
        figures = {name: summary[name] for name in wanted}
        write("kills-long", circumstances() | figures | {"audit": (audit.stdout or audit.stderr).splitlines()[0]})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("series", "long"))
    parser.add_argument("--runs", type=int, default=10)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--minutes", type=float, default=30.0)
    args = parser.parse_args()
    if args.what == "series":
        series(args.runs, args.kills)
    else:
        long(args.minutes)


if __name__ == "__main__":
    main()
