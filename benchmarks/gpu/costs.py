"""What does Atoll cost a GPU's steps, beside torchft, and does the syncer keep up?"""

import shutil
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import psutil

from atoll.common.units import format_quantity
from atoll.errors import RunError
from atoll.monitor.view.reader import fold_run
from atoll.protocol.config import INTERVAL
from atoll.storage.tape.records import QuorumLine, ReportLine
from benchmarks.faults.peers import torchft_setup
from benchmarks.gpu.scripts.llama import SIZES
from benchmarks.gpu.scripts.timed_loop import PEAK_FILE
from benchmarks.speed.processes import cpu_s, family, merges_of, records_of
from benchmarks.table.page import Cells
from benchmarks.table.programs import ATOLL, Command, Program
from benchmarks.table.rows import number
from benchmarks.table.steps import interval_note, lighthouse_for
from tests.support.launched_runs import pid_of

SYNCER_SITES = 2
SETTLING_ROUNDS = 3
"""A run begins with narrow bands, and widens them after two rounds."""
SETTLING_S_MAX = 120


class Windows(NamedTuple):
    pairs: int
    bare_steps: int
    """Bare steps are all equal, so fewer than an interval will do if they are long."""


WINDOWS = {"160M": Windows(4, INTERVAL), "1.1B": Windows(2, 8)}
TINY_WINDOWS = {"tiny": Windows(1, INTERVAL)}


class StepCost(NamedTuple):
    """What a system adds to the bare program."""

    bare_s: float
    ratios: list[float]
    gpu_bytes: int
    host_bytes: int

    def cells(self, size: str, system: str) -> Cells:
        percents = [100 * (ratio - 1) for ratio in self.ratios]
        return {
            "Model": size,
            "System": system,
            "Bare step": f"{number(1e3 * self.bare_s)} ms",
            "Added time": f"{statistics.median(percents):.2f}% ({min(percents):.2f} to {max(percents):.2f})",
            "Added GPU memory": format_quantity(self.gpu_bytes, "size"),
            "Added host memory": format_quantity(self.host_bytes, "size"),
        }


def loop(size: str, sites: int, python: object = sys.executable) -> Command:
    return python, "-m", "benchmarks.gpu.scripts.timed_loop", size, sites


def far_sites(size: str, sites: int) -> Command:
    """Return `atoll run` with default settings, and the four bits that far sites send."""
    options = "--run", "run", "--listen", "127.0.0.1:0", "--learners", sites, "--set", "bits=4"
    return *ATOLL, "run", *options, "--", *loop(size, sites)


def time_steps(folder: Path, is_tiny: bool) -> Iterator[Cells]:
    """Time one site, because sites that share a GPU would hide each other's waits."""
    sizes = TINY_WINDOWS if is_tiny else WINDOWS
    for size, windows in sizes.items():
        with Program(1) as bare, Program(1) as joined:
            start_together({bare: [loop(size, 1)], joined: [far_sites(size, 1)]})
            cost = compare_steps(joined, bare, windows, site=processes_of(joined, "l1"))
            keep_logs(joined, folder / size)
            cells = cost.cells(size, "Atoll" + interval_note(joined.folder / "run"))
        yield cells
    for size, windows in sizes.items():
        yield torchft_cells(size, windows)


def torchft_cells(size: str, windows: Windows) -> Cells:
    """Time torchft beside a bare loop on its own Python."""
    if not torchft_setup.LIGHTHOUSE.exists():
        raise RunError("torchft is not installed; run `make gpu` once with a network")
    command = loop(size, 1, torchft_setup.PYTHON)
    lighthouse, environ = lighthouse_for(replicas=1)
    with Program(1) as bare, Program(1, environ) as diloco:
        start_together({bare: [command], diloco: [lighthouse, command]})
        cost = compare_steps(diloco, bare, windows, site=diloco.processes[-1])
    return cost.cells(size, f"torchft {torchft_setup.version()}")


def start_together(commands: Mapping[Program, Sequence[Command]]) -> None:
    with ThreadPoolExecutor() as pool:
        starts = [pool.submit(program.start, *own) for program, own in commands.items()]
    for start in starts:
        start.result()


def compare_steps(program: Program, bare: Program, windows: Windows, site: psutil.Process) -> StepCost:
    """Let both take turns on the GPU, after a first interval that allocates all buffers."""
    bare.window(2)
    program.window(INTERVAL)
    bare_s = []
    ratios = []
    for _ in range(windows.pairs):
        bare_s.append(bare.window(windows.bare_steps))
        ratios.append(program.window(INTERVAL) / bare_s[-1])
    gpu_bytes = gpu_peak_bytes(program) - gpu_peak_bytes(bare)
    host_bytes = memory_bytes(site) - memory_bytes(bare.processes[0])
    return StepCost(statistics.median(bare_s), ratios, gpu_bytes, host_bytes)


def watch_syncer(folder: Path, is_tiny: bool) -> Iterator[Cells]:
    """Let two sites train without a pause, and describe the round after the syncer has adapted to them."""
    for size in TINY_WINDOWS if is_tiny else WINDOWS:
        with Program(SYNCER_SITES) as joined:
            joined.start(far_sites(size, SYNCER_SITES))
            settle(joined)
            cells = watch_round(joined, size)
            keep_logs(joined, folder / size)
        yield cells


def settle(joined: Program) -> None:
    """Train until the syncer has merged some rounds, or is too slow for that."""
    run = joined.folder / "run"
    merges = SETTLING_ROUNDS * fold_run(run).config.fragments
    until_s = time.monotonic() + SETTLING_S_MAX
    while len(merges_of(run)) < merges and time.monotonic() < until_s:
        joined.window(INTERVAL // 2)


def interval_of(run: Path) -> int:
    """Return the steps of the newest round."""
    quorums = [line for line in records_of(run) if isinstance(line, QuorumLine)]
    return quorums[-1].stretch * fold_run(run).config.interval


def watch_round(joined: Program, size: str) -> Cells:
    run = joined.folder / "run"
    syncer = processes_of(joined, "syncer")
    before_cpu_s = cpu_s(syncer)
    began_s = time.monotonic()
    step_s = joined.window(min(interval_of(run), 2 * INTERVAL))
    busy_cores = (cpu_s(syncer) - before_cpu_s) / (time.monotonic() - began_s)
    records = records_of(run)
    delays = {line.session: line.delay.steps for line in records if isinstance(line, ReportLine) and line.delay}
    band_rows = [line.band_rows for line in merges_of(run)]
    return {
        "Model": size,
        "Step": f"{number(1e3 * step_s)} ms",
        "Interval": interval_of(run),
        "Rows per band": describe_bands(band_rows[-1], SIZES[size].config.width) if band_rows else "no merge",
        "Delay": f"{statistics.fmean(delays.values()):.1f} steps" if delays else "not measured",
        "Busy cores": f"{busy_cores:.1f}",
        "Memory": format_quantity(memory_bytes(syncer), "size"),
    }


def describe_bands(band_rows: int, width: int) -> str:
    return "whole matrices" if band_rows >= width else f"{band_rows:,} of {width:,}"


def processes_of(joined: Program, name: str) -> psutil.Process:
    """Return the first process of a learner or of the syncer. The others are its descendants."""
    return psutil.Process(pid_of(joined.folder / "run", name))


def memory_bytes(root: psutil.Process) -> int:
    """Return the proportional set size, in which shared memory counts once."""
    return sum(process.memory_full_info().pss for process in family(root))


def gpu_peak_bytes(program: Program) -> int:
    return int((program.folder / PEAK_FILE).read_text())


def keep_logs(joined: Program, folder: Path) -> None:
    for name in ("logs", "steps", "tape"):
        shutil.copytree(joined.folder / "run" / name, folder / name)
