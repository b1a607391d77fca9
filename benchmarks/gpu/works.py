"""Does Atoll work on this GPU? Each row is a check that passes or fails."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

from atoll.common.host.cores import usable_cores
from atoll.common.python_process import atoll_command
from atoll.doctor.trial_runs import checked_run
from atoll.errors import AtollError, RunError
from benchmarks.common import ROOT
from benchmarks.gpu.page import FAILED
from benchmarks.speed.processes import merges_of
from benchmarks.table.page import Cells
from benchmarks.table.steps import TORCHRUN
from tests.support.gpus import REAL_GPU

CORES_PER_CHECK = 3
TESTS_WITH_OTHERS = ("tests/fake_gpu/test_loop.py", "tests/fake_gpu/test_graphs.py", "-k", "not spare")
TESTS_OF_FREE_MEMORY = ("tests/fake_gpu/test_graphs.py", "-k", "spare")


class Stack(NamedTuple):
    """A mode of scripts/stacks.py."""

    mode: str
    learners: int = 2
    values: int = 2**21
    launcher: tuple[str, ...] = (sys.executable,)
    sites_with_plain_copies: tuple[str, ...] = ()


STACKS = {
    "`torch.compile` with CUDA graphs, and a compiled optimizer": Stack("reduce-overhead"),
    "The Trainer": Stack("trainer"),
    "Lightning": Stack("lightning"),
    "JAX": Stack("jax"),
    "FSDP2 on NCCL, with one rank per site": Stack("FSDP2", launcher=TORCHRUN),
    "A whole step in one CUDA graph": Stack("graph"),
    "fp16 with an overflow": Stack("fp16"),
    "Weights in bf16": Stack("bf16-weights"),
    "A GPU site beside a CPU site": Stack("mixed", sites_with_plain_copies=("l2",)),
}
FULL_GPU = Stack("full", learners=1, values=2**26)


def check_all(folder: Path, is_tiny: bool) -> Iterator[Cells]:
    """Run the checks side by side, except for those that need the GPU's memory for themselves."""
    lanes = max(1, usable_cores() // CORES_PER_CHECK)
    side_by_side = {
        "`atoll doctor --train`": partial(check_doctor, folder / "doctor.log"),
        "Our GPU tests": partial(run_tests, folder / "tests", TESTS_WITH_OTHERS, workers=lanes - 1),
        **{title: partial(check_stack, folder, stack, is_tiny) for title, stack in STACKS.items()},
    }
    with ThreadPoolExecutor(lanes) as pool:
        futures = [pool.submit(row_of, title, check) for title, check in side_by_side.items()]
        try:
            yield from (future.result() for future in as_completed(futures))
        finally:
            pool.shutdown(cancel_futures=True)
    yield row_of(
        "Our tests of spare GPU memory", partial(run_tests, folder / "memory", TESTS_OF_FREE_MEMORY, workers=0)
    )
    yield row_of("A GPU that training fills to 98%", partial(check_stack, folder, FULL_GPU, is_tiny))


def row_of(title: str, check: Callable[[], str]) -> Cells:
    try:
        result = check()
    except (AtollError, OSError) as error:
        result = f"{FAILED}: {error}"
    return {"Check": title, "Result": result}


def check_doctor(log: Path) -> str:
    with log.open("w") as file:
        status = subprocess.run(atoll_command("doctor", "--train"), stdout=file, stderr=file).returncode
    if status != 0:
        raise RunError(f"exit status {status}; see {log.name}")
    return "passed"


def run_tests(folder: Path, selection: tuple[str, ...], *, workers: int) -> str:
    """Return pytest's counts. Without a real GPU, the tests use the stand-in, or are skipped if it is not built."""
    options = "-q", "-p", "no:cacheprovider", f"--basetemp={folder}", f"--numprocesses={workers}"
    environ = os.environ | {REAL_GPU: "1" if torch.cuda.is_available() else "0"}
    log = folder.with_suffix(".log")
    with log.open("w") as file:
        command = sys.executable, "-m", "pytest", *options, *selection
        status = subprocess.run(command, cwd=ROOT, env=environ, stdout=file, stderr=file).returncode
    last_line = log.read_text().splitlines()[-1]
    counts = [count for count in last_line.partition(" in ")[0].split(", ") if "deselected" not in count]
    if status != 0:
        raise RunError(f"{', '.join(counts)}; see {log.name}")
    return ", ".join(counts)


def check_stack(parent: Path, stack: Stack, is_tiny: bool) -> str:
    """Check what the doctor checks, and that all sites were merged together and have copied in the background."""
    folder = parent / stack.mode
    folder.mkdir()
    arguments = stack.mode, stack.learners, 2**10 if is_tiny else stack.values
    script = [*stack.launcher, "-m", "benchmarks.gpu.scripts.stacks", *map(str, arguments)]
    checked_run(script, folder, stack.learners)
    if not any(len(line.merged) == stack.learners for line in merges_of(folder / "run")):
        raise RunError("no merge had the work of all sites")
    sites = {f"l{number + 1}" for number in range(stack.learners)} - set(stack.sites_with_plain_copies)
    for site in sorted(sites) if torch.cuda.is_available() else ():
        if "background copies" not in (log := (folder / f"run/logs/{site}.log").read_text()) or "plain copies" in log:
            raise RunError(f"site {site} has used plain copies")
    return "passed"
