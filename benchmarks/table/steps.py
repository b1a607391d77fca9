"""Times the steps of training programs, their starts, and their loaders.

A program with Atoll and the same program without it take turns, in windows of equally many steps. Two copies of each
run at once, so both cores are busy, and every cycle of the agents, the syncer and the launcher slows the training.
"""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from atoll.testing.ports import free_port
from benchmarks.common import ROOT, median_interval
from benchmarks.faults.peers import torchft_setup
from benchmarks.table.programs import Command, Program, under_atoll
from benchmarks.table.rows import Row
from benchmarks.table.scripts import loaders
from tests.support.tapes import tape_lines

COPIES = 2
SETTLE_S = 0.2
"""Pause after a window, in which its last merge ends. The window is charged for that CPU time."""
EXAMPLE = ROOT / "examples/pretraining"
TORCHRUN = sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"


class Windows(NamedTuple):
    steps: int
    pairs: int


def script(name: str, *words: str) -> Command:
    return "-m", f"benchmarks.table.scripts.{name}", *words


def time_steps(job: str, program: Program, bare: Program, windows: Windows) -> Row:
    """Return the median ratio of the pairs, applied to the bare program's median step.

    A program's timers also run while it waits for its turn. That CPU time is not charged to the bare one.
    """

    def bare_window() -> float:
        before_s = program.cpu_s()
        step_s = bare.window(windows.steps)
        return step_s - (program.cpu_s() - before_s) / COPIES / windows.steps

    def own_window() -> float:
        step_s = program.window(windows.steps)
        before_s = program.cpu_s()
        time.sleep(SETTLE_S)
        return step_s + (program.cpu_s() - before_s) / COPIES / windows.steps

    bare_s = []
    ratios = []
    for _ in range(1 + windows.pairs):  # The first pair warms up.
        bare_s.append(bare_window())
        ratios.append(own_window() / bare_s[-1])
    ratio, low, high = median_interval(ratios[1:])
    bare_ms = 1e3 * statistics.median(bare_s[1:])
    return Row(job, "ms", ratio * bare_ms, "the bare program", bare_ms, (low, high))


def interval_note(run: Path) -> str:
    """Return a remark if the syncer has lengthened the interval, because fewer merges flatter the row."""
    stretch = max((line["stretch"] for line in tape_lines(run, "quorumline")), default=1)
    return f", at up to {stretch} times the interval" if stretch > 1 else ""


def program_rows(
    title: str,
    command: Command,
    windows: Windows,
    *,
    ranks: int = 1,
    environ: Mapping[str, str] | None = None,
    prepare: Command = (),
    kills: bool = False,
) -> Iterator[Row]:
    """Time the start and the steps of a program whose command runs `ranks` scripts."""
    learners = COPIES // ranks
    with Program(COPIES, environ) as bare, Program(COPIES, environ) as joined:
        for program in (bare, joined) if prepare else ():
            subprocess.run(list(map(str, prepare)), cwd=program.folder, check=True, stdout=subprocess.DEVNULL)
        bare.start(*[command] * learners)
        bare.kill()  # This start has only filled the caches.
        bare_s = bare.start(*[command] * learners)
        joined_s = joined.start(under_atoll(command, learners))
        yield Row(f"First step: {title}", "s", joined_s, "the bare program", bare_s)
        row = time_steps(f"Step: {title}", joined, bare, windows)
        yield row._replace(job=row.job + interval_note(joined.folder / "run"))
        if kills:
            bare.kill_script()
            bare_s = bare.start(command)
            joined.kill_script()
            yield Row(f"First step after a kill: {title}", "s", joined.start(), "the bare program", bare_s)


def lighthouse_for(replicas: int) -> tuple[Command, dict[str, str]]:
    """Return the command of torchft's coordinator, and the variables with which scripts use it."""
    address = f"127.0.0.1:{free_port()}"
    command = torchft_setup.PYTHON, torchft_setup.LIGHTHOUSE, "--min_replicas", replicas, "--bind", address
    return command, {"TORCHFT_LIGHTHOUSE": f"http://{address}", "GLOO_SOCKET_IFNAME": "lo"}


def _torchft_row(size: str, title: str, windows: Windows) -> Row:
    """Time torchft beside a bare loop on its own Python."""
    torchft_setup.install()
    command = torchft_setup.PYTHON, *script("torch_loop", size)
    lighthouse, environ = lighthouse_for(COPIES)
    with Program(COPIES) as bare, Program(COPIES, environ) as diloco:
        bare.start(*[command] * COPIES)
        diloco.start(lighthouse, *[command] * COPIES)
        return time_steps(f"Step with torchft's DiLoCo: {title}", diloco, bare, windows)


def pytorch() -> Iterator[Row]:
    for size, values, windows in (("small", "0.9M", Windows(24, 16)), ("large", "11M", Windows(12, 4))):
        title = f"PyTorch, {values}"
        rows = list(program_rows(title, (sys.executable, *script("torch_loop", size)), windows, kills=True))
        yield from rows
        _, ours, _ = rows
        theirs = _torchft_row(size, title, windows)
        yield theirs
        job = f"Time that a step loses: {title}"
        yield Row(job, "%", ours.excess_percent, "torchft's DiLoCo", theirs.excess_percent)


def jax() -> Iterator[Row]:
    environ = {"XLA_FLAGS": "--xla_cpu_multi_thread_eigen=false"}
    for size, title, windows in (("small", "JAX, 0.9M", Windows(24, 8)), ("large", "JAX, 11M", Windows(6, 4))):
        yield from program_rows(title, (sys.executable, *script("jax_loop", size)), windows, environ=environ)


def ranks() -> Iterator[Row]:
    for size, title, windows in (("small", "0.9M", Windows(24, 6)), ("large", "11M", Windows(6, 4))):
        command = *TORCHRUN, "--nproc-per-node", COPIES, *script("torch_loop", size)
        yield from program_rows(f"FSDP2 on two ranks, {title}", command, windows, ranks=COPIES)


def trainer() -> Iterator[Row]:
    for size, title, windows in (("small", "Trainer, 0.8M", Windows(24, 6)), ("large", "Trainer, 11M", Windows(6, 4))):
        yield from program_rows(title, (sys.executable, *script("trainer", size)), windows)


def torchtitan() -> Iterator[Row]:
    environ = {"PYTHONPATH": os.pathsep.join([str(ROOT), str(EXAMPLE), f"{sys.prefix}/titan"])}
    prepare = sys.executable, EXAMPLE / "prepare.py"
    titan = *TORCHRUN, EXAMPLE / "on_cpu.py", "--module", "benchmarks.table.scripts.titan_recipes", "--config"
    for size, title, windows in (("small", "2.8M", Windows(12, 6)), ("large", "6M", Windows(6, 4))):
        yield from program_rows(f"torchtitan, {title}", (*titan, size), windows, environ=environ, prepare=prepare)


def batches() -> Iterator[Row]:
    """Time loops that only read. Each script goes through all its loaders, so that it starts only once."""
    command = sys.executable, *script("loaders")
    with Program(COPIES) as bare, Program(COPIES) as joined:
        for program in (bare, joined):
            loaders.write_files(program.folder)
        bare.start(*[command] * COPIES)
        joined.start(under_atoll(command, COPIES))
        for kind, rows in loaders.CASES:
            job = f"{loaders.STEP_ROWS:,} rows of {kind}, in batches of {rows}"
            yield time_steps(job, joined, bare, Windows(loaders.WINDOW_STEPS[kind], loaders.WINDOWS - 1))
