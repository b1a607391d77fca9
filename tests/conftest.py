"""For all tests: one thread of torch per process, busy machines fail nothing, long files first, parts of the suite."""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

# Several processes with several threads each wait for one another.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
settings.register_profile("atoll", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("atoll")

LONG = (
    "launcher/test_run.py",
    "simulation/test_scenarios.py",
    "launcher/test_when_idle.py",
    "devices/test_training.py",
    "launcher/test_ways_to_die.py",
    "audit/test_audit.py",
    "simulation/test_found_by_search.py",
    "monitor/test_run_view.py",
    "plan/test_plan.py",
    "end_to_end/test_real_run.py",
    "end_to_end/test_join_and_leave.py",
    "end_to_end/test_restart.py",
    "benchmarks/test_trial.py",
)
"""The files that take longest. Started first, they leave no worker alone at the end."""


@pytest.fixture
def start_python(tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """start_python(WORDS, VARIABLE=...): a Python process in tmp_path, which ends with the test."""
    started = []
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("ATOLL_")}

    def start(*words: str, stderr: int = subprocess.STDOUT, **environ: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, *words],
            cwd=tmp_path,
            env=inherited | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))} | environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        with process:
            process.kill()  # the keepers of `atoll run` end the rest


@pytest.fixture
def start_atoll(start_python: Callable[..., subprocess.Popen[str]]) -> Callable[..., subprocess.Popen[str]]:
    """start_atoll(WORDS, VARIABLE=...): `atoll WORDS` as a process."""
    return lambda *words, **environ: start_python("-m", "atoll", *words, **environ)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", metavar="K/N", help="run the K-th of N parts of the selected tests, in whole files")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("part") is not None:
        part_of(config.getoption("part"), [])


def part_of(part: str, files: list[str]) -> set[str]:
    """The files of part "K/N": every N-th one, from the K-th on."""
    found = re.fullmatch(r"(\d{1,4})/(\d{1,4})", part)
    if found is None or not 1 <= int(found[1]) <= int(found[2]):
        raise pytest.UsageError(f"--part={part} must be K/N with K from 1 to N, for example 2/4")
    return set(sorted(set(files))[int(found[1]) - 1 :: int(found[2])])


@pytest.hookimpl(trylast=True)  # this hook must run after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the files of --part and order them; the tests of a file stay in their order."""
    root = Path(__file__).parent

    def rank(item: pytest.Item) -> int:
        file = item.path.relative_to(root).as_posix()
        return LONG.index(file) if file in LONG else len(LONG)

    if config.getoption("part") is not None:
        files = part_of(config.getoption("part"), [str(item.path) for item in items])
        config.hook.pytest_deselected(items=[item for item in items if str(item.path) not in files])
        items[:] = [item for item in items if str(item.path) in files]
    items.sort(key=rank)
