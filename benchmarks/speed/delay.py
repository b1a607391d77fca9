"""Measures the delay of two real sites of two ranks each, on the stand-in GPU and loopback, with steps of one second.

    python -m benchmarks.speed.delay

The delay is the number of steps from a capture until its update is in the model. A program either waits for its GPU in
every step, as Megatron does, or runs one step ahead of it, as torchtitan does. Needs `make fake-gpu`.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from atoll.protocol.config import INTERVAL
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import Record
from atoll.testing.lab import TORCHRUN
from benchmarks.common import circumstances, print_table, write
from benchmarks.conditions import delay_cells
from tests.support.fake_gpu import KERNELS, MISSING, gpu_environ, python_path

SITE = Path(__file__).with_name("delay_site.py")
SITES = 2
RANKS = 2
STEP_MS = 1000
FRAGMENTS = 12
PROGRAMS = {"waits for its GPU": 0, "runs a step ahead": 1}


def train(rounds: int, steps_ahead: int) -> list[Record]:
    """Run both sites to the end, and return the tape."""
    environ = os.environ | gpu_environ(SITES * RANKS) | {"PYTHONPATH": python_path(), "FAKE_GPU_GRAPH_MS": str(STEP_MS)}
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder, "run")
        options = ["--run", str(run), "--listen", "127.0.0.1:0", "--learners", str(SITES), "--quiet"]
        options.append("--no-verify-data")  # The sites train without any data.
        options += ["--set", f"interval={INTERVAL}", "--set", f"fragments={FRAGMENTS}"]
        site = [*TORCHRUN, "--nproc-per-node", str(RANKS), str(SITE), str(rounds * INTERVAL), str(steps_ahead)]
        subprocess.run([sys.executable, "-m", "atoll", "run", *options, "--", *site], env=environ, check=True)
        return [entry.record for entry in read_tape(run / TAPE_FOLDER) if entry.record is not None]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=6, choices=range(2, 100), metavar="N")
    args = parser.parse_args()
    if not KERNELS.exists():
        raise SystemExit(MISSING)
    rows = ({"Program": name} | delay_cells(train(args.rounds, ahead)) for name, ahead in PROGRAMS.items())
    write("delay", circumstances() | {"rows": print_table(rows)}, quiet=True)


if __name__ == "__main__":
    main()
