"""Does a real run need the memory and the CPU time that the rehearsal predicts for it?

    python -m benchmarks.speed.billion   # 807M parameters; about 15 minutes, 20 GB of memory and 25 GB of disk
    python -m benchmarks.speed.billion --sites 4 --width 768 --set shards=2 --set bits=4 --set checkpoint-minutes=1

Stand-in sites train until the first timed checkpoint. Then a worker is killed, and once merging has resumed, the run is
stopped. Its model must equal the sites' weights.
Unknown options go to `atoll syncer`.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil
from safetensors import safe_open

from atoll.storage.tape.records import CheckpointLine
from atoll.syncer.workers import supervisor
from benchmarks.common import circumstances, print_table, write
from benchmarks.speed import billion_site
from benchmarks.speed.processes import kill, merges_of, records_of
from benchmarks.speed.rehearsal.costs import calibrated_costs
from benchmarks.speed.rehearsal.real_run import Prediction, Usage, rows

SAMPLE_EVERY_S = 2
WAIT_MAX_S = 1800
FREE_BYTES_MIN = 500_000_000
"""With less free memory, the benchmark ends its processes before the kernel picks one."""
SYNCER = ""
"""The name of the syncer in `Usage`, which adds the role."""


class Drill:
    """The processes of the run, and their measurements."""

    def __init__(self, folder: Path) -> None:
        self.run = folder / "run"
        self.usage = Usage()
        self.waits_s: dict[str, int] = {}
        self._processes: dict[str, psutil.Popen] = {}

    def start(self, name: str, *words: object, **environ: str) -> None:
        command = [sys.executable, "-m", "atoll", *map(str, words)]
        self._processes[name] = psutil.Popen(command, cwd=self.run.parent, env=os.environ | environ)

    def wait_for(self, event: str, has_happened: Callable[[], bool]) -> None:
        """Measure the processes until the event. Exit if one fails, or if memory or time runs out."""
        began_s = time.monotonic()
        while not has_happened():
            for name, process in self._processes.items():
                if process.poll():
                    sys.exit(f"a process failed before {event}; see its output above")
                self.usage.sample(name, process)
            if psutil.virtual_memory().available < FREE_BYTES_MIN:
                sys.exit(f"the memory ran out before {event}; the peak bytes were {dict(self.usage.memory_bytes)}")
            if time.monotonic() > began_s + WAIT_MAX_S:
                sys.exit(f"{event} did not come within {WAIT_MAX_S} s")
            time.sleep(SAMPLE_EVERY_S)
        self.waits_s[event] = round(time.monotonic() - began_s)
        print(f"{event} came after {self.waits_s[event]} s", flush=True)

    def kill_worker(self) -> None:
        workers = [child for child in self._processes[SYNCER].children() if supervisor.MAIN in child.cmdline()]
        if not workers:
            sys.exit("a model of this size has no workers; add `--set shards=2`")
        workers[0].kill()

    def count_merges(self) -> int:
        return len(merges_of(self.run))

    def has_checkpoint(self) -> bool:
        return any(isinstance(line, CheckpointLine) for line in records_of(self.run))

    def has_ended(self) -> bool:
        return all(process.poll() == 0 for process in self._processes.values())

    def close(self) -> None:
        for process in self._processes.values():
            kill(process)


def train(drill: Drill, sites: int, width: int, step_s: float, syncer_options: Sequence[str]) -> None:
    run = drill.run
    fleet = "--steps", 100_000, "--expected-learners", sites
    drill.start(SYNCER, "syncer", "--run", run, "--listen", "127.0.0.1:0", *fleet, *syncer_options)
    script = sys.executable, billion_site.__file__, width, step_s
    for name in (f"site{number}" for number in range(sites)):
        drill.start(name, "run", "--", *script, ATOLL_JOIN=str(run), ATOLL_NAME=name)
    drill.wait_for("the first merge", lambda: drill.count_merges() > 0)
    drill.wait_for("a timed checkpoint", drill.has_checkpoint)
    drill.kill_worker()
    merges_before = drill.count_merges()
    # The first one may have been complete before the kill.
    drill.wait_for("two merges after the kill", lambda: drill.count_merges() >= merges_before + 2)
    drill.start("stop", "stop", run)
    drill.wait_for("the end", drill.has_ended)


def has_the_sites_weights(folder: Path) -> bool:
    with safe_open(folder / "run/model/model.safetensors", "pt") as file:
        names = file.keys()
        digests = {billion_site.digest_of(name, file.get_tensor(name)) for name in names}
    return digests == set((folder / billion_site.DIGESTS_FILE).read_text().splitlines())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, default=1)
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--step-s", type=float, default=2.0)
    parser.add_argument("--folder", type=Path, help="Keep the run in this new folder.")
    args, syncer_options = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch if args.folder is None else args.folder).absolute()
        folder.mkdir(exist_ok=True)
        with contextlib.closing(Drill(folder)) as drill:
            train(drill, args.sites, args.width, args.step_s, syncer_options)
        prediction = Prediction(drill.run, calibrated_costs())
        table = print_table(rows(drill.usage, prediction))
        print(f"\nTogether, they took up to {drill.usage.total_bytes / 1e9:.1f} GB.")
        figures = {"waits_s": drill.waits_s, "processes": table, "total_bytes": drill.usage.total_bytes}
        write("billion", circumstances() | figures, quiet=True)
        if not has_the_sites_weights(folder):
            sys.exit("the run's model differs from the site's weights")
    if drill.usage.memory_bytes["syncer"] > prediction.memory_bytes("syncer"):
        sys.exit("the syncer took more memory than its check asks for")


if __name__ == "__main__":
    main()
